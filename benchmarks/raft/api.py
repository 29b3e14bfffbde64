"""A key-value API for the Raft benchmark, served over HTTP.

Requests take the same path as those of the scheduler's API (routing, authorization, JSON, metrics), with the
default limits.
"""

from __future__ import annotations

from functools import cache

from msgspec import Struct

from benchmarks.raft.kv import Values, write
from cluster.auth import Access, Authorizer, Scope
from cluster.errors import NotFound
from cluster.http.server import Api, Call, Route
from cluster.telemetry.metrics import Metrics
from raft.node.driver import Driver

PREFIX = "/v1/values/"
TIMEOUT_S = 10.0


class Value(Struct):
    """The value stored under a key."""

    value: str


class Written(Struct):
    """The log index at which a write was committed."""

    index: int


class BenchApi:
    """Serve one replica's key-value store."""

    def __init__(self, node: str, driver: Driver, values: Values, token: str) -> None:
        self._driver = driver
        self._values = values
        path = f"{PREFIX}{{key}}"
        seconds = cache(Metrics().histogram("api_seconds", "API calls", ("method", "path", "status")).labels)
        access = Access(Scope.OPERATE)
        self.http = Api(
            [
                Route(
                    method="PUT",
                    path=path,
                    handler=self._put,
                    summary="Write.",
                    access=access,
                    body=Value,
                    returns=Written,
                ),
                Route(method="GET", path=path, handler=self._get, summary="Read.", access=access, returns=Value),
            ],
            title="values",
            version="1",
            authorizer=Authorizer({token: Scope.OPERATE}),
            leader=self._leader,
            observe=lambda method, route, status, took_s: seconds(method, route, status).observe(took_s),
        )

    def _leader(self) -> str | None:
        return self._driver.leader

    async def _put(self, call: Call) -> Written:
        entry = write(call.path["key"].encode(), call.body.value.encode())
        return Written((await self._driver.propose(entry, timeout_s=TIMEOUT_S)).index)

    async def _get(self, call: Call) -> Value:
        await self._driver.read_index(timeout_s=TIMEOUT_S)
        return Value(self._lookup(call.path["key"].encode()).decode())

    def _lookup(self, key: bytes) -> bytes:
        found = self._values.table.get(key)
        if found is None:
            raise NotFound(f"key {key!r} does not exist", hint="write first")
        return found

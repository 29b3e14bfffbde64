"""An operator who keeps migrating allocations: those of four jobs that cover the methods, and those of any other."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Any, Final

from chaos.backends import paths
from chaos.backends.protocols import Api, NoResponse, NotSent
from chaos.simulation.fuzz.plan import MIGRATED_JOBS, MigrationCall

TIMEOUT_S: Final = 1.0
SUBMISSIONS_MAX: Final = 4


def job_file(name: str) -> dict[str, Any]:
    """Return one of `MIGRATED_JOBS`. A volume keeps a workload from being migrated live."""
    method, _, policy = name.partition("-")
    return {
        "name": name,
        "command": ["/bin/sim-run", "forever", "0", "lean"],
        "on_disconnect": policy,
        "terminationGracePeriodSeconds": 1,
        "resources": {"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}},
        "volumes": [] if method == "live" else [{"name": "scratch", "emptyDir": {}}],
    }


class MigrationWorkload:
    """Make each `MigrationCall` once. Many are rejected, because nothing is known about the cluster's state."""

    def __init__(self, calls: tuple[MigrationCall, ...], api: Api) -> None:
        self._calls = calls
        self._api = api
        self._turns = count()

    async def run(self) -> None:
        """Submit the jobs, and make the calls at their times."""
        async with asyncio.TaskGroup() as group:
            for name in MIGRATED_JOBS if self._calls else ():
                group.create_task(self._submit(name))
            for call in self._calls:
                group.create_task(self._migrate(call))

    async def _submit(self, name: str) -> None:
        for _ in range(SUBMISSIONS_MAX):
            if await self._post(paths.JOBS, {"job": job_file(name), "request_id": name}):
                return

    async def _migrate(self, call: MigrationCall) -> None:
        await asyncio.sleep(call.at_ms / 1000)
        await self._post(
            paths.join(paths.MIGRATIONS, call.allocation), {"node": call.node, "timeout_ms": call.timeout_ms}
        )

    async def _post(self, path: str, body: dict[str, Any]) -> bool:
        replica = self._api.replicas[next(self._turns) % len(self._api.replicas)]
        with suppress(NotSent, NoResponse):
            return (await self._api.request(replica, path, body=body, timeout_s=TIMEOUT_S)).status == 200
        return False

"""Join services with their endpoints at a bounded cost, for the node's rules and the gateway.

`Catalog.backends` looks at every port of every endpoint for each port of a service. A tenant controls all of those
numbers, so code that serves every tenant uses `PortIndex`, and keeps to a budget for each namespace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar
from zlib import crc32

from scheduler.model.networking.catalog import Endpoint, Service, ServicePort
from scheduler.model.types import PortMapping

T = TypeVar("T")

Backends = Sequence[tuple[Endpoint, PortMapping]]
Wanted = tuple[str, int | str]
"""A protocol, and the number or name of a container port."""
_Members = tuple[str, int | None]
"""A job's ID, and the `allocation_index` of a service that selects it."""


def wanted_by(port: ServicePort) -> Wanted:
    """Return the container port that a service's port leads to."""
    return port.protocol, port.target_port or port.port


class Published(list[tuple[Endpoint, PortMapping]]):
    """A job's endpoints for one port. Many routes may share the list, so it is searched for a ready one only once."""

    def __init__(self, backends: Backends) -> None:
        super().__init__(backends)
        self.has_ready = any(endpoint.ready for endpoint, _ in backends)


class PortIndex:
    """Finds a job's endpoints by port. `endpoints_of` is called at most once for each job ID."""

    def __init__(self, endpoints_of: Callable[[str], Iterable[Endpoint]]) -> None:
        self._endpoints_of = endpoints_of
        self._endpoints: dict[str, list[Endpoint]] = {}
        self._by_port: dict[_Members, dict[Wanted, list[tuple[Endpoint, PortMapping]]]] = {}
        self._published: dict[tuple[_Members, Wanted, bool, bool | None, bool], Published] = {}

    def backends(
        self, service: Service, port: ServicePort, canary: bool | None = None, *, fallback: bool = False
    ) -> list[Published]:
        """Return `Catalog.backends` as one shared list for each job, in time proportional to the service's jobs.

        `canary` keeps only the canaries, or only the others.
        """
        wanted, lists = wanted_by(port), []
        for job in service.jobs:
            members = job, service.allocation_index
            if members not in self._by_port:
                self._index(job, service)
            if listening := self._by_port[members].get(wanted):
                key = members, wanted, service.publish_not_ready, canary, fallback
                if key not in self._published:
                    published = (
                        (endpoint, to) for endpoint, to in listening if service.publishes(endpoint, fallback=fallback)
                    )
                    chosen = [(endpoint, to) for endpoint, to in published if canary in (None, endpoint.canary)]
                    self._published[key] = Published(chosen)
                lists.append(self._published[key])
        return lists

    def _index(self, job: str, service: Service) -> None:
        if job not in self._endpoints:
            self._endpoints[job] = list(self._endpoints_of(job))
        by_port = self._by_port[job, service.allocation_index] = {}
        for endpoint in filter(service.includes, self._endpoints[job]):
            for port in endpoint.ports:
                for name in (port.container_port, port.name):
                    listening = by_port.setdefault((port.protocol, name), [])
                    if not listening or listening[-1][0] is not endpoint:  # the first match counts
                        listening.append((endpoint, port))


def fair_limit(sizes: Sequence[int], budget: int) -> int:
    """Return the largest limit with which the sizes, each cut to it, fit in `budget`: their max-min fair share."""
    for done, size in enumerate(sorted(sizes)):
        share = budget // (len(sizes) - done)
        if size > share:
            return share
        budget -= size
    return max(sizes, default=0)


def subset(lists: Sequence[Sequence[T]], limit: int, seed: str) -> list[T]:
    """Return at most `limit` consecutive items of the joined lists. `seed` decides where they start."""
    total = sum(map(len, lists))
    skip = crc32(seed.encode()) % total if total > limit else 0
    chosen: list[T] = []
    limit = min(limit, total)
    for items in (*lists, *lists):  # twice, to wrap around
        if len(chosen) == limit:
            break
        chosen += items[skip : skip + limit - len(chosen)]
        skip = max(0, skip - len(items))
    return chosen

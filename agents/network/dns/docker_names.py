"""The names that Docker's embedded DNS server would answer for jobs with `docker_names`. No I/O.

A name belongs to a network within a namespace, and only that network's members see it. It can therefore be any domain,
such as ``example.com``, without affecting another tenant. Every name also resolves with ``.NETWORK`` appended.
"""

from __future__ import annotations

import string
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from scheduler.model.containers.task import DockerNames

OWNERS_MAX: Final = 1024
"""How many owners of a name one query looks at."""
_NUMBER: Final = "#"
"""Stands for the number at the end of a name that each allocation has for itself."""


class Owner(NamedTuple):
    """A job, or one of its allocations, that has a name on a network."""

    job: str
    network: str
    ordinal: int | None = None


class NameIndex:
    """An index from each DNS name of a Compose service to the jobs that it resolves to, and on which networks."""

    def __init__(self) -> None:
        self._owners: dict[tuple[str, str], dict[tuple[str, str], int]] = {}
        """By (namespace, name), then by (job, network): the number that allocation 0 has in that name."""

    def add(self, job: str, names: DockerNames | None) -> None:
        """Add a job's names."""
        namespace = job.partition("/")[0]
        for name, network, first in _entries(job, names):
            self._owners.setdefault((namespace, name), {})[job, network] = first

    def remove(self, job: str, names: DockerNames | None) -> None:
        """Undo `add`."""
        namespace = job.partition("/")[0]
        for name, network, _ in _entries(job, names):
            owners = self._owners.get((namespace, name), {})
            owners.pop((job, network), None)
            if not owners:
                self._owners.pop((namespace, name), None)

    def owners(self, namespace: str, name: str) -> list[Owner]:
        """Return the owners of ``NAME`` or ``NAME.NETWORK``, which is in lower case. Both parts can have dots."""
        if _NUMBER in name:
            return []
        labels = name.split(".")
        owners: list[Owner] = []
        for length in range(len(labels), 0, -1):
            network = ".".join(labels[length:])
            candidates = islice(self._exact(namespace, ".".join(labels[:length])), OWNERS_MAX - len(owners))
            owners += [owner for owner in candidates if network in ("", owner.network)]
        return owners

    def _exact(self, namespace: str, name: str) -> Iterator[Owner]:
        """Yield the owners of a name without a network: whole jobs, and then allocations if it ends in a number."""
        for job, network in self._owners.get((namespace, name), ()):
            yield Owner(job, network)
        stem = name.rstrip(string.digits)
        if stem == name:
            return
        for (job, network), first in self._owners.get((namespace, stem + _NUMBER), {}).items():
            yield Owner(job, network, int(name.removeprefix(stem)) - first)


def _entries(job: str, names: DockerNames | None) -> Iterator[tuple[str, str, int]]:
    """Yield (name, network, the number of allocation 0) for a job's names, in lower case."""
    if names is None:
        return
    # The default hostname takes the place of Docker's container ID, which programs advertise to their peers.
    common = {names.service: 0, names.hostname or f"{job.partition('/')[2]}-{_NUMBER}": 0}
    if names.container_name:
        common[names.container_name] = 0
    else:  # docker-compose 1.29 joins the parts with underscores
        common |= {separator.join((names.project, names.service, _NUMBER)): 1 for separator in "-_"}
    for network in names.networks:
        for name, first in (common | dict.fromkeys(network.aliases, 0)).items():
            yield name.lower().rstrip("."), network.name.lower(), first


def is_own_name(name: str, allocation: str, names: DockerNames) -> bool:
    """Return whether an allocation with these `names` is among the owners of `name`."""
    job, _, ordinal = allocation.rpartition(".")
    index = NameIndex()
    index.add(job, names)
    return any(owner.ordinal in (None, int(ordinal)) for owner in index.owners(job.partition("/")[0], name))


def is_visible(network: str, caller: DockerNames | None) -> bool:
    """Return whether a caller sees the names on a network of its namespace. Other kinds of job see all of them."""
    return caller is None or any(joined.name.lower() == network.lower() for joined in caller.networks)


def reverse_name(allocation: str, names: DockerNames, caller: DockerNames | None) -> str | None:
    """Return ``CONTAINER.NETWORK.`` for the first network that the caller sees, if there is one."""
    number = int(allocation.rpartition(".")[2]) + 1
    container = names.container_name or f"{names.project}-{names.service}-{number}"
    visible = (network.name for network in names.networks if is_visible(network.name, caller))
    return next((f"{container}.{network}." for network in visible), None)

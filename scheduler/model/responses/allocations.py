"""Allocations and their attempts, as the responses about jobs and nodes list them."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.types import ContainerStatus, Exit, PortMapping


class Attempt(Struct, frozen=True, gc=False, omit_defaults=True):
    """One run of an allocation on a node."""

    id: str
    """The allocation's ID, `namespace/name.index`."""
    node: str | None
    """None for an allocation that has never been placed."""
    epoch: int
    """The log index of the placement, or 0 before it."""
    attempt: int
    """The number of the attempt, starting at 1."""
    state: str
    """An `AllocationState`, or `pending` for an allocation that has never been placed."""
    pid: int | None
    cgroup: str | None
    exit: Exit | None
    ready: bool
    restarts: int
    """How many earlier attempts exited or were lost since the job last changed, plus restarts of single containers."""
    placed_ms: int
    address: str = ""
    """The address on the workload network."""
    ports: tuple[PortMapping, ...] = ()
    probe_failure: str = ""
    """Why the latest failed probe failed."""
    driver: str = ""
    """The driver that was chosen for `runtimeClassName: auto`."""
    gpus: tuple[int, ...] = ()
    """The indexes of the assigned devices."""
    cpus: tuple[int, ...] = ()
    """The exclusive CPUs."""
    mems: tuple[int, ...] = ()
    """The NUMA nodes to which its memory is bound."""
    containers: tuple[ContainerStatus, ...] = ()
    """The attempt's containers and sidecars, if it has several, once all of them have been started."""
    version: int = 0
    """The version of the job that it runs. An attempt that a rollback keeps gets the rollback's version."""
    on_all_addresses: bool = False
    """The attempt's node has no bridge network, and so cannot limit `ports` to the node's address."""


class Allocation(Attempt, frozen=True, gc=False, kw_only=True):
    """An allocation, described by its newest attempt."""

    waiting: bool
    """Whether the allocation is waiting for its next attempt to be placed."""
    previous: list[Attempt]
    """The earlier attempts that are still kept, newest first."""
    revision: int = 0
    """The first version of the revision that it has. Its next attempt runs that, unless the rollout advances it."""


class AllocationCounts(Struct, frozen=True, gc=False):
    """A job's allocations, counted by the state of their newest attempt."""

    replicas: int
    """The desired number."""
    waiting: int
    """Waiting for a first or a further attempt."""
    backing_off: int
    """The waiting allocations that must not be placed yet."""
    ready: int
    """Passing their probes. This includes surge allocations."""
    placed: int
    running: int
    stopping: int
    complete: int
    failed: int
    stopped: int
    lost: int
    unknown: int

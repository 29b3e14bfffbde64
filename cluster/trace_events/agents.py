"""Events of nodes: their leases, workloads, catalogs, secrets and volumes."""

from __future__ import annotations

from typing import Any

from cluster.trace_events.base import Declaration


class Lease(Declaration, frozen=True, tag="lease"):
    """A step of the node lease protocol, at a replica, an agent or a sandboxer. Renewals are sampled."""

    do: str
    node: str
    deadline_ns: int
    """The end of the lease on the node's clock; 0 at a replica."""
    number: int = 0
    """The number of the renewal."""
    registration: int = 0
    sent_ns: int = 0
    left_ms: int = 0
    lease_ms: int = 0
    one_in: int = 0
    """One in this many renewals is traced."""
    term: int = 0
    nodes: list[tuple[str, int]] = []
    """(node, renewal number) of each renewal that the leader confirmed."""
    waited_us: int = 0
    silent_ms: int = 0
    delta_ms: int = 0
    """The margin for fencing."""
    drift_ppm: int = 0
    grace_ms: int = 0
    since_election: bool = False
    """The `silent_ms` of a loss count from the leader's election, because it has never heard from the node."""
    excused_ms: int = 0
    """How much of that silence does not count, because the leader was stalled."""
    overdue_ms: int = 0
    """For how long the node could have been declared lost already."""
    fenced: int = 0
    """The number of workloads that the expiry stopped."""
    why: str = ""
    """Why a renewal was `refused`, why losses are held back (`storm`, `wait`), or what last held back a loss."""


class Run(Declaration, frozen=True, tag="run"):
    """The process of an attempt changed, as seen by the sandboxer, the agent or the simulated kernel.

    With `do` = `exiting`, an adopted process has ended. Its `exit` follows once the exit status is known.
    """

    do: str
    pid: int | None
    allocation: str = ""
    attempt: int = 0
    epoch: int = 0
    cgroup: str = ""
    on_disconnect: str = ""
    address: str | None = None
    ready: bool = False
    migration: str = ""
    """The attempt's state in a migration."""
    reason: str = ""
    """Why the attempt is being stopped."""
    exit: dict[str, Any] = {}
    by_agent: bool = False
    """This `adopt` is the agent's, which only repeats what the sandboxer has told it."""
    found_dead: bool = False
    """The process exited while no sandboxer was watching. The time of this `exit` is only an upper bound."""
    unwatched_ms: int = 0
    """How long before this event the sandboxer was last running, if the process exited while that was frozen."""
    late_ms: int = 0
    """How long before this `exit` an adopted process ended. Its new parent may be slow to give up the exit status."""
    awaits_restart: bool = False
    """The attempt goes on after this `exit`, until its next `start` or a `finish`."""
    restarts: int = 0
    """How many runs of the attempt's container came before this one."""
    deadline_ns: int = 0
    active_deadline_ms: int = 0
    ticks: int = 0
    """The start time of a simulated process. This field and the following ones come from the simulated kernel."""
    token: str = ""
    container: str = ""
    """The container of a pod that has `joined` it or `ended`."""
    counter: int = 0
    code: int | None = None
    signal: int | None = None
    why: str = ""
    name: str = ""
    """The name of a process that is no workload, but received a signal."""


class Catalog(Declaration, frozen=True, tag="catalog"):
    """A simulated agent accepted a committed service catalog. The lists hold what changed since its last such event."""

    generation: int
    index: int
    endpoints: list[tuple[str, int, str, str, str, str]]
    """(allocation, epoch, node, address, host ports, `ready`, `unready`, `terminating` or `last-known`) of each."""
    gone_endpoints: list[tuple[str, int]]
    services: list[tuple[str, str]]
    """(service, virtual IP), where the IP is empty if the service is gone or has none."""
    followed: list[str] | None = None
    """If the catalog is partial, the jobs that it must list in full because their subscription is confirmed."""


class Secret(Declaration, frozen=True, tag="secret"):
    """An agent needs the values of secrets, or a replica sent or refused them."""

    do: str
    allocation: str
    epoch: int
    keys: list[str | tuple[str, str]]
    """The keys sent, or the (secret, key) pairs needed."""
    index: int = 0
    node: str = ""
    name: str = ""
    revision: list[int] = []
    written: int = 0
    """The index at which the values were written."""


class Mount(Declaration, frozen=True, tag="mount"):
    """An agent created or opened the directory of a volume."""

    do: str
    volume: str
    index: int
    """The index at which the volume was created."""
    allocation: str = ""

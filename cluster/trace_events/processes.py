"""Events of every process, and of the messages between processes."""

from __future__ import annotations

from typing import Any

from cluster.trace_codes import NoteCode
from cluster.trace_events.base import Declaration


class Meta(Declaration, frozen=True, tag="meta"):
    """The first event of each trace file."""

    version: int
    """The version of the trace format."""
    clock: str
    backend: str = ""
    """`sim`, `proxy` or `netns` for an experiment, `process` for a replica, `real` for a sandboxer."""
    role: str = ""
    """`replica` or `client`."""
    process: str = ""
    """`agent`, `sandboxer` or, in the simulator, `kernel`."""
    nodes: list[str] = []
    """The replicas that founded the cluster, or the node of a sandboxer."""
    revision: str = ""
    """The version of the program."""
    scenario: str = ""
    seed: int | None = None
    transport: str = ""
    """The simulated transport."""
    breaks: list[str] = []
    """The active mutations."""
    whole: bool = False
    """The events were stored outside the process, so a crash lost none."""
    events: int = 0
    """The number of events that follow, if known."""


class Process(Declaration, frozen=True, tag="process"):
    """A process started, is still alive, ran again after a freeze, or is about to exit."""

    do: str
    """`start`, `alive` (once a second), `thaw`, `stop`, or `fail` for an exit on an error."""
    name: str
    """`replica`, `agent`, `sandboxer` or `proxy`."""
    frozen_ms: int = 0
    """A lower bound on how long it did not run, although it neither worked nor waited for a CPU."""
    cpu_wait_ms: int = 0
    """How long it waited for a CPU since its previous `alive` event."""
    silent_ms: int = 0
    """The time since a replica's last pong from any peer, or an agent's last renewal, if the next one is overdue."""


class Note(Declaration, frozen=True, tag="note"):
    """A sentence for the reader of a trace. Some notes also have fields for the checkers."""

    text: str
    code: NoteCode | None = None
    why: str = ""
    """The reason for a leadership transfer or for a change of a timeout."""
    slow_disks: list[str] = []
    """The replicas whose disks are slow now."""
    dropped: int = 0
    """The number of events that are missing here."""
    omitted: int = 0
    """The number of the process's events that a run's trace omits, because they belong to other runs."""
    findings: list[dict[str, Any]] = []
    """The results of the invariants that cannot be checked again without the events of other namespaces."""
    index: int = 0
    """The log index of a new Raft configuration, or of a divergence."""
    voters: dict[str, str] = {}
    """The store ID of each voter of a new configuration."""
    outgoing: dict[str, str] = {}
    """The voters of the old half of a joint configuration."""
    learners: dict[str, str] = {}
    lease_ms: int = 0
    """The longest lease that the configuration allows."""
    waits: str = ""
    """Which Raft timeout was adapted, such as `election`."""
    timeout_ms: int = 0
    space: str = ""
    """How much disk space is left."""
    step_ms: int = 0
    """How far the time in the log stepped at `step_index`."""
    step_index: int = 0
    allocation: str = ""
    epoch: int = 0
    container: str = ""
    pid: int = 0
    exit: dict[str, Any] = {}
    """How that container of a pod exited."""
    at: float = 0.0
    """The Unix time at which a sync of that container failed."""
    phase: str = ""
    """The phase of a fuzzer run that begins."""
    core: list[str] = []
    """The machines that are healed for the recovery phase."""
    rest: list[tuple[str, str]] = []
    """Each other machine, with the state that it is left in."""
    run: str = ""
    """The ID of the scenario run that the note is about."""
    sides: dict[str, list[str]] = {}
    """The replicas that each group of clients uses."""
    stalled_ms: list[int] = []
    """The stall of the harness's machine in each period of `period_ms`, from the start of the run's load."""
    period_ms: int = 0
    fault: str = ""
    """The name of a fault that an agent, a supervisor or the proxy applies."""
    namespace: str = ""
    """A namespace that this fault affects, or `*` for all."""


class Invariant(Declaration, frozen=True, tag="inv"):
    """An internal assertion or a fuzzer oracle failed."""

    name: str
    ok: bool
    why: str
    index: int = 0


class Clock(Declaration, frozen=True, tag="clock"):
    """A replica started with these settings for commit timestamps."""

    commit_wait: bool
    error_ms: int
    """The assumed bound on the error of the wall clock."""


class _Message(Declaration, frozen=True):
    """The fields that describe a message."""

    type: str
    term: int = 0
    index: int = 0
    accepted: bool = False
    pre: bool = False
    """The vote is a pre-vote."""
    early: bool = False
    """The pre-vote counts only if the leader refuses the candidate's redial."""
    granted: bool = False
    offset: int = 0
    """The position in a snapshot."""


class _Transferred(_Message, frozen=True, kw_only=True):
    """The fields of a message that left its sender."""

    m: str
    """The message ID, which is the same at the sender and the receiver."""
    bytes: int
    method: str = ""
    """The RPC method of a request."""
    request: int = 0
    """The counter in the ID of the request that a response answers."""
    code: str = ""
    """The error code of a failed request."""
    via: list[str] = []
    """The replicas that relay the message."""


class Send(_Transferred, frozen=True, kw_only=True, tag="send"):
    """A message was sent. Heartbeats are sampled."""

    to: str


class Receive(_Transferred, frozen=True, kw_only=True, tag="recv"):
    """A traced message was received."""

    fr: str
    """The sender."""


class Drop(_Message, frozen=True, kw_only=True, tag="drop"):
    """A message was dropped by its sender, by a relay or, if invalid, by its receiver."""

    why: str
    to: str = ""
    fr: str = ""
    """The sender."""


class Connection(Declaration, frozen=True, tag="conn"):
    """A link between replicas, or an agent's session, changed."""

    peer: str
    what: str
    """`opened`, `reset`, `closed` or `refused`."""
    why: str
    by: str = ""
    """The peer, if its incoming connection was refused."""


class Path(Declaration, frozen=True, tag="path"):
    """A replica chose another path to a peer."""

    to: str
    path: list[str]
    why: str
    delay_ms: float | None
    direct: bool
    """A direct link to the peer is up."""
    topology: str

"""Events of faults, of clients and of systems under test."""

from __future__ import annotations

from typing import Any

from cluster.faults.effects import LinkEffect, LinkTraffic, NodeAction, NodeEffect, NodeEvidence
from cluster.trace_events.base import Declaration


class _Fault(Declaration, frozen=True):
    """The fields that a fault shares with its heal."""

    id: str
    kind: str
    """The fault's name. Readers should go by its effects."""
    target: str
    """One node or allocation. For a network fault, the first group, separated by commas."""


class Fault(_Fault, frozen=True, tag="fault"):
    """A fault began. A network fault has one event, and any other has one for each target."""

    node_effect: NodeEffect = NodeEffect()
    action: NodeAction = NodeAction()
    link_effect: LinkEffect = LinkEffect()
    links: list[tuple[str, str]] = []
    """The control links, each as sender and receiver."""
    workload_links: list[tuple[str, str]] = []
    groups: list[list[str]] = []
    """The sides of a partition, or the senders and the receivers."""
    period_ms: int = 0
    """The period of a fault that repeats. Each cut has its own events, but the resets of one fault share theirs."""
    part_of: str = ""
    """The fault that injected this one, as in its `id` before the colon."""
    stream: str = ""
    """`upstream`, `downstream` or `both`, for a toxic that was added by hand. Its `target` is the proxy."""
    label: str = ""
    """The start of a `command`, or the file of an `apply`. Either has one event for all of its targets."""
    exits: list[str] = []
    """The allocations that a command shuts down on purpose."""
    removes: list[str] = []
    """The allocations that a command takes out of the system for good."""
    trigger: str = ""
    """The log line or sync of a member that started the fault."""
    trigger_at: float = 0.0
    """When the member wrote that line or called that sync, in Unix seconds."""
    sync: int = 0
    """The number of that sync."""


class Heal(_Fault, frozen=True, tag="heal"):
    """The fault with the same `id` ended."""

    by: str = ""
    """`lease-expired` or `by-hand`, if its injector did not end it."""
    whole_ms: int = 0
    """How long the fault was fully in effect."""
    healing_ms: int = 0
    traffic: list[LinkTraffic] = []
    touched: dict[str, int] = {}
    """The affected processes of each allocation, or packets of each link between workloads."""
    lapsed: list[str] = []
    """The nodes on whose workloads the fault was not in place throughout."""
    evidence: NodeEvidence = NodeEvidence()
    """What a live replica or agent met of a fault on its clock or disk."""
    disks: str = ""
    """What a disk fault did to the allocation, such as which files lost how many bytes."""
    undamaged: bool = False
    """The fault's action found too little data on the disk, and did nothing."""


class AppliedFault(_Fault, frozen=True, tag="applied-fault"):
    """A supervisor or the proxy began a fault. A remote cluster's trace may lack the injector's event."""

    node_effect: NodeEffect = NodeEffect()
    link_effect: LinkEffect = LinkEffect()
    links: list[tuple[str, str]] = []


class AppliedHeal(_Fault, frozen=True, tag="applied-heal"):
    """The `applied-fault` with the same `id` ended."""


class FaultsReset(Declaration, frozen=True, tag="faults-reset"):
    """A supervisor or the proxy started. Faults are kept in memory, so those of its predecessor have ended."""

    targets: list[str] = []
    """The supervisor's processes. The proxy has none, and resets the faults on control links."""


class Admin(Declaration, frozen=True, tag="admin"):
    """A step's command ended in one allocation, or its file was submitted or rolled out."""

    run: str
    fault: str
    """The fault's `id` before the colon."""
    part: str
    """`run`, `undo` or `apply`."""
    status: str
    """`ok`, `failed`, or `unfinished` for an update that the system did not complete."""
    text: str
    allocation: str
    code: int | None
    """The command's exit code, if it is known."""
    output: str
    """The last 2,000 bytes of both streams."""
    lasted_ms: int
    jobs: list[str]
    """The jobs that the file changed."""
    added: list[str]
    """The allocations that the file added."""


class StepOfTest(Declaration, frozen=True, tag="test-step"):
    """A test that drives the run, or one of its own steps, began or ended."""

    run: str
    step: int
    """The step's number, or 0 for the whole test."""
    status: str
    """`began`, `ok` or `failed`."""
    text: str


class Window(Declaration, frozen=True, tag="window"):
    """A simulated fault hit a narrow window: a file operation, or a request that was not answered yet."""

    window: str
    node: str
    when: str
    """`before` or `after` the operation, or the arrival of the request."""


class Op(Declaration, frozen=True, tag="op"):
    """A request to Skerry was invoked or completed, as seen by a client or by the replica that serves it."""

    ph: str
    """`invoke`, `ok`, `fail` (no effect) or `info` (unknown outcome)."""
    op: str
    id: str
    client: str
    key: str
    value: dict[str, Any]
    code: str = ""
    replica: str = ""
    side: str = ""
    stale: bool = False
    retry: bool = False
    latency_ms: float = 0.0


class Http(Declaration, frozen=True, tag="http"):
    """A request through a gateway ended. `error` is empty on success."""

    run: str
    error: str
    latency_ms: float


class Effect(Declaration, frozen=True, tag="effect"):
    """A simulated workload wrote to a store that checks fencing tokens."""

    key: str
    token: str
    accepted: bool
    node: str
    pid: int


class Impostor(Declaration, frozen=True, tag="impostor"):
    """A simulated attacker tried to act under another identity."""

    replica: str
    attack: str
    accepted: bool = False
    pool: str = ""
    """The pool that the attack would change."""


class Member(Declaration, frozen=True, tag="member"):
    """An allocation of the system under test changed its state or its roles."""

    run: str
    allocation: str
    node: str
    attempt: int
    address: str
    state: str
    roles: list[str]
    gained: list[str] = []
    """The roles that the allocation's previous probes did not find. Its first probes gain none."""
    restarts: int = 0
    """How often its node has restarted it within the attempt."""


class Operation(Declaration, frozen=True, tag="operation"):
    """A client of the system under test invoked or completed an operation, in the terms of a Jepsen history."""

    run: str
    process: int | str
    type: str
    """`invoke`, `ok`, `fail` or `info`."""
    f: str
    """The function, such as `read`."""
    value: Any
    key: Any
    time: int | None
    """Nanoseconds since the start of the run, or None before it."""
    error: str
    node: str
    """The allocation that the client used."""
    stderr: str = ""
    contended: bool = False
    """An `acquire` failed while another client had the lock."""
    unsent: bool = False
    """The operation failed before it reached the client program."""
    read_only: bool | None = None
    """For the model `custom`, whether the scenario declares that the operation changes nothing."""
    test_command: bool = False
    """`f` is a command of a test suite. Its success does not show that the system was available."""


class Assertion(Declaration, frozen=True, tag="assertion"):
    """An assertion of the system under test was first violated or, if it never was, first held."""

    run: str
    allocation: str
    text: str
    """The name of its claim."""
    held: bool
    at: float
    """Unix seconds. It is late if the process wrote again before the next poll."""


class Output(Declaration, frozen=True, tag="output"):
    """An allocation of the system under test wrote a line."""

    run: str
    allocation: str
    attempt: int
    stream: str
    """`stdout`, `stderr`, or `skerry` for a mark in the place of missing lines."""
    text: str
    at: float
    """Unix seconds, up to 0.2 s late."""
    earliest: float | None = None
    """If the time is less certain, the line was written between this and `at`."""

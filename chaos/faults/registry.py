"""The definition of every fault: its meaning, its parameters and the backends that support it.

Scenario files, the fuzzer, the CLI, the dashboard and the reference page all read `FAULTS`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final, Literal

from msgspec import Struct

from chaos.errors import FaultUnsupported, ScenarioInvalid
from chaos.faults.parameters import Value

BACKENDS: Final = ("sim", "proxy", "netns")
WORKLOAD_BACKENDS: Final = ("proxy", "netns")
"""The backends that run real workloads. Agents apply the faults, so both backends support the same ones."""
_SIM: Final = ("sim",)

Group = Literal["network", "process", "machine", "clock", "disk", "leaders", "members", "windows"]
Example = dict[str, Value | tuple[str, ...]]


class FaultSpec(Struct, frozen=True):
    """One kind of fault.

    Attributes:
        example: The parameters of a valid step. All of them are required, except as `directional` allows.
        optional: Further parameters that a step may set.
        directional: The step takes either ``from`` and ``to``, or ``target``.
        acts_on: The kind of node that ``target`` must select.
        on_workloads: The fault can act on allocations, on all `WORKLOAD_BACKENDS` whatever `backends` says.
        traced_as: The more general kind under which the fault appears in the trace, if any.
    """

    name: str
    group: Group
    description: str
    example: Example
    optional: tuple[str, ...] = ()
    backends: tuple[str, ...] = _SIM
    directional: bool = False
    acts_on: Literal["node", "replica", "agent"] = "node"
    traced_as: str = ""
    on_workloads: bool = False

    @property
    def is_self_directed(self) -> bool:
        """Whether the fault, while it is active, chooses or adds replicas beyond its target."""
        return self.group in ("leaders", "members") or self.name == "delay-across-elections"

    @property
    def required(self) -> tuple[str, ...]:
        """The parameters that every step must set."""
        return tuple(name for name in self.example if not (self.directional and name in ("from", "to", "target")))

    @property
    def parameters(self) -> tuple[str, ...]:
        """All parameters that a step may set, as keys of `PARAMETERS`."""
        return (*(("from", "to", "target") if self.directional else ()), *self.required, *self.optional)

    def example_step(self) -> str:
        """Return the example as a step of a scenario file."""
        fields = {"t": "2s", "fault": self.name, **self.example, "for": "5s"}
        return "\n".join(("[[at]]", *(f"{name} = {json.dumps(value)}" for name, value in fields.items())))

    def synopsis(self) -> str:
        """Return the parameters in one line, with the optional ones in brackets."""
        scope = ["from + to | target"] if self.directional else []
        return ", ".join((*scope, *self.required, *(f"[{name}]" for name in self.optional)))


class Fault(Struct, frozen=True, omit_defaults=True):
    """One fault as the simulator injects it, and as the fuzzer's plans store it.

    Attributes:
        kind: A key of `FAULTS`.
        nodes: The target, the senders or the first group: machine names, or ``leader``.
        others: The receivers or the second group.
        amount: The value of the kind's only numeric parameter, in that parameter's unit. The exceptions are ``delay``,
            in microseconds, and ``loss``, in permille.
    """

    kind: str
    at_ms: int
    for_ms: int
    nodes: tuple[str, ...] = ()
    others: tuple[str, ...] = ()
    amount: int = 0


def _network(
    name: str,
    description: str,
    example: Example,
    *optional: str,
    backends: tuple[str, ...] = BACKENDS,
    directional: bool = False,
    traced_as: str = "",
) -> FaultSpec:
    optional = (*optional, "traffic")
    return FaultSpec(
        name, "network", description, example, optional, backends, directional, traced_as=traced_as, on_workloads=True
    )


def _on_replica(name: str, group: Group, description: str, traced_as: str = "", **values: Value) -> FaultSpec:
    return FaultSpec(name, group, description, {"target": "leader", **values}, acts_on="replica", traced_as=traced_as)


def _on_agent(name: str, group: Group, description: str, traced_as: str = "", **values: Value) -> FaultSpec:
    return FaultSpec(name, group, description, {"target": "agent:1", **values}, acts_on="agent", traced_as=traced_as)


_LEADER: Final[Example] = {"target": "leader"}
_SPLIT: Final[Example] = {"groups": ("minority", "rest+agent:*")}
_OUTBOUND: Final[Example] = {"from": "leader", "to": "followers"}
_PROXIED: Final = ("sim", "proxy")

_SPECS: Final = (
    _network("partition", "Drop all traffic between the groups. Other nodes keep their links.", _SPLIT, "bridge"),
    _network(
        "one-way-partition",
        "Drop the traffic from each group to the groups listed after it.",
        {"groups": ("leader", "rest")},
        traced_as="cut",
    ),
    _network(
        "bridge",
        "Split the groups, but keep the bridge connected to all of them.",
        {"groups": ("leader", "rest"), "bridge": "follower"},
    ),
    _network(
        "ring",
        "Arrange at least four nodes in a ring, in which each reaches only its two neighbours.",
        {"target": "replicas"},
    ),
    _network("flap", "Partition the groups for one period, heal for one, and repeat.", _SPLIT | {"period": "500ms"}),
    _network("cut", "Drop the traffic from some nodes to others.", _OUTBOUND),
    _network(
        "isolate",
        "Drop all traffic between the target and the other nodes, or an allocation and all other workloads.",
        _LEADER,
    ),
    _network("drop-inbound", "Drop the traffic from the other nodes to the target.", _LEADER),
    _network("drop-outbound", "Drop the traffic from the target to the other nodes.", _LEADER),
    FaultSpec(
        "isolate-agents",
        "network",
        "Cut all agents off from all replicas. They reconnect at the same time.",
        {},
        backends=BACKENDS,
    ),
    _network(
        "delay", "Delay traffic.", _OUTBOUND | {"latency": "100ms"}, "jitter", backends=_PROXIED, directional=True
    ),
    _network(
        "jitter",
        "Delay traffic by a varying amount, without reordering it.",
        _OUTBOUND | {"jitter": "50ms"},
        "latency",
        backends=_PROXIED,
        directional=True,
    ),
    _network(
        "loss",
        "Drop packets at random. TCP retransmits them.",
        _OUTBOUND | {"loss": "10%"},
        backends=("sim", "netns"),
        directional=True,
    ),
    _network(
        "bandwidth",
        "Limit the bandwidth of links.",
        _OUTBOUND | {"rate": "16KB/s"},
        backends=_PROXIED,
        directional=True,
    ),
    _network(
        "reset",
        "Reset the connections between nodes, whichever side opened them: continuously, or once per period.",
        _OUTBOUND,
        "period",
        backends=_PROXIED,
        directional=True,
    ),
    _network(
        "refuse", "Reset the target's connections to other nodes, and refuse new ones.", _LEADER, backends=_PROXIED
    ),
    FaultSpec(
        "kill",
        "process",
        "Send SIGKILL to a replica, agent or allocation, and restart it at the end. An agent's workloads keep running.",
        _LEADER,
        on_workloads=True,
        backends=BACKENDS,
    ),
    FaultSpec(
        "pause",
        "process",
        "Stop a replica, agent or allocation as SIGSTOP does, until the end. An agent's workloads keep running.",
        _LEADER,
        on_workloads=True,
        backends=BACKENDS,
    ),
    _on_replica("restart", "process", "Shut a replica down gracefully, and start it at the end.", "kill"),
    _on_agent("kill-agent", "process", "Kill an agent. Its sandboxer and workloads keep running.", "kill"),
    _on_agent("kill-sandboxer", "process", "Kill a sandboxer. Its agent starts another."),
    _on_agent(
        "kill-sandboxer-midstep",
        "process",
        "Kill a sandboxer when it next reaches a crash point in a workload's launch or exit.",
        point=2,
    ),
    _on_agent("kill-node", "process", "Kill a node's agent and sandboxer, and restart them at the end.", "kill"),
    _on_agent("upgrade", "process", "Stop an agent, and start it with another CPU capacity.", "kill", cpu=1000),
    FaultSpec(
        "stall",
        "machine",
        "Freeze a whole machine, including its workloads, while its clock keeps running.",
        _LEADER,
        traced_as="pause",
    ),
    _on_replica("power", "machine", "Cut the power of a replica's machine. Unsynced data is lost.", "kill"),
    _on_agent("power-agent", "machine", "Cut the power of a node's machine, which kills its workloads.", "kill"),
    FaultSpec("power-all", "machine", "Cut the power of all replicas at once.", {}, traced_as="kill"),
    FaultSpec(
        "clock-offset",
        "clock",
        "Step a machine's wall clock, and step it back at the end. Its monotonic clock is not affected.",
        _LEADER | {"offset": "-30s"},
    ),
    FaultSpec("clock-drift", "clock", "Make all of a machine's clocks run fast or slow.", _LEADER | {"drift": "20%"}),
    _on_replica("slow-disk", "disk", "Make every sync of a replica take longer.", latency="200ms"),
    _on_replica("hung-disk", "disk", "Block a replica's syncs."),
    _on_replica("full-disk", "disk", "Fill a replica's disk. It notices when it next needs a snapshot or log segment."),
    _on_replica("failing-disk", "disk", "Fail a replica's next write or sync. It exits and is restarted."),
    _on_agent("failing-journal", "disk", "Fail the next write or sync of a sandboxer's journal."),
    _on_replica(
        "bit-rot", "disk", "Power a replica off and flip one synced bit, unless its log is nearly empty.", "kill"
    ),
    _on_replica("wipe", "disk", "Power a replica off and erase its disk. It restarts empty at the end.", "kill"),
    _on_agent("wipe-agent", "disk", "Kill a node's agent and sandboxer, and erase their data directory.", "kill"),
    FaultSpec(
        "kill-successor",
        "leaders",
        "Isolate the leader until a successor is elected. Then reconnect it and cut the successor's power.",
        {},
        ("after",),
    ),
    FaultSpec(
        "interrupt-transfer",
        "leaders",
        "Transfer leadership, and isolate the old leader just as its successor campaigns.",
        {},
    ),
    FaultSpec("add-member", "members", "Add an extra replica, and remove it at the end.", {}, ("role",)),
    FaultSpec(
        "delay-across-elections",
        "windows",
        "Repeatedly hold what the target sends, cause up to three elections, and then deliver it.",
        {"target": "follower"},
    ),
    FaultSpec(
        "power-mid-write",
        "windows",
        "Repeatedly cut a target's power for a moment, just before or after it syncs, renames or removes a file.",
        {"target": "replicas"},
    ),
    FaultSpec(
        "reset-mid-request",
        "windows",
        "Reset the connections of some requests from clients, replicas and agents between arrival and response.",
        {"target": "replicas"},
        acts_on="replica",
    ),
    FaultSpec(
        "isolate-mid-request",
        "windows",
        "Isolate one replica at a time for a few seconds, just as a write that it has forwarded reaches the leader.",
        {"target": "replicas"},
        acts_on="replica",
    ),
)

FAULTS: Final[dict[str, FaultSpec]] = {spec.name: spec for spec in _SPECS}


def find_fault(name: str, where: str = "") -> FaultSpec:
    """Return the fault with this name. Raise ScenarioInvalid if there is none."""
    if name not in FAULTS:
        guess = "".join(f"did you mean {each}? " for each in get_close_matches(name, FAULTS, 1))
        message = f"{where and where + ': '}there is no fault {name!r}"
        raise ScenarioInvalid(message, hint=f"{guess}`skerry chaos faults` lists them")
    return FAULTS[name]


def check_supported(names: Iterable[str | None], backend: str) -> None:
    """Raise FaultUnsupported unless the backend supports all of these faults. None, for a heal step, is skipped."""
    missing = [FAULTS[name] for name in dict.fromkeys(names) if name and backend not in FAULTS[name].backends]
    if missing:
        able = [each for each in BACKENDS if all(each in spec.backends for spec in missing)]
        raise FaultUnsupported(
            f"the {backend} backend does not support {', '.join(spec.name for spec in missing)}",
            hint=f"run a scenario with --backend {' or '.join(able)}; `skerry chaos faults` shows what each supports",
        )

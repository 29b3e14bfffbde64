"""The base class of all faults. A subclass is the whole definition of one kind of fault."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import cache
from random import Random
from typing import ClassVar, Literal, Protocol, Self

import msgspec
from msgspec import Struct

from chaos.backends.simulator import Simulator
from chaos.backends.support import ON_DISKS, ON_NODES, ON_WORKLOADS, PROCESS_EFFECTS, WORKLOAD_BACKENDS
from chaos.errors import in_field
from chaos.faults.parameters import PARAMETERS, Value
from cluster.faults.effects import NodeAction, NodeEffect

Group = Literal["network", "process", "machine", "clock", "disk", "leaders", "members", "windows", "admin"]
NodeKind = Literal["node", "replica", "agent"]
MemberKind = Literal["replica", "agent", "allocation"]
Length = Literal["brief", "outage", "long", "lease", "most"]
Selectors = Mapping[str, str | tuple[str, ...]]
"""The fields of a step that select its targets, such as ``target`` or ``groups``."""


_fields_of = cache(msgspec.structs.fields)  # it evaluates annotations, and a schedule validates hundreds of steps


class Family(Struct, frozen=True):
    """The replicas, the agents or a system's allocations, as selectors.

    Attributes:
        members: All of them.
        targets: The members that faults may act on.
        roles: Further targets, whose member is only known at run time, such as ``leader``.
    """

    kind: MemberKind
    members: tuple[str, ...]
    targets: tuple[str, ...]
    roles: tuple[str, ...] = ()


class Draw(Struct, frozen=True):
    """The start of a random step: a `target` of a `family`. `agents` are the agents that faults may act on."""

    rng: Random
    family: Family
    target: str
    agents: tuple[str, ...]
    keep_majority: bool


class Fault(Struct, frozen=True):
    """A kind of fault, with the values of its parameters.

    The docstring's first line describes the fault to users. Each field is one of `PARAMETERS`, with its unit as a
    suffix, and is optional if it has a default. A fault only states its effect. The engine applies and removes it.
    """

    name: ClassVar[str]
    group: ClassVar[Group]
    sentence: ClassVar[str] = ""
    """What the story says. It may use {node}, and {latency}, {offset}, {drift} or {cpu_millicores} of the effect."""
    acts_on: ClassVar[NodeKind] = "node"
    implied_target: ClassVar[str | None] = None
    """The selector of a fault that takes none. "" stands for a spare machine."""
    values: ClassVar[Mapping[str, Sequence[Value]]] = {}
    """The values that random schedules try for each parameter. The first is the documented example."""
    lasts: ClassVar[Length] = "outage"
    """How long it lasts in random schedules. `chaos.faults.schedules` defines the lengths."""
    breaks_assumptions: ClassVar[bool] = False
    """Even a correct system may fail if the fault is large or repeated. A search draws it only on request."""
    is_self_directed: ClassVar[bool] = False
    """While the fault is active, it chooses or adds replicas beyond its target."""
    directional: ClassVar[bool] = False
    """A step has either ``from`` and ``to``, or ``target``."""
    options: ClassVar[tuple[str, ...]] = ()
    """Optional parameters that change the selection, and not the effect."""

    def effect(self) -> NodeEffect:
        """Return the state in which each target is kept while the fault lasts."""
        return NodeEffect()

    def action(self) -> NodeAction:
        """Return what is done to each target once, after `effect` has been applied."""
        return NodeAction()

    def example_selectors(self) -> Selectors:
        """Return the selectors of the documented example. A step needs the same fields."""
        if self.implied_target is not None:
            return {}
        return {"target": "agent:1" if self.acts_on == "agent" else "leader"}

    def draw_selectors(self, draw: Draw) -> Selectors | None:
        """Return the selectors of a random step, or None if the fault does not suit the drawn target."""
        return {"target": draw.target} if self.implied_target is None else {}

    @classmethod
    def parse(cls, written: Mapping[str, object], where: str = "step") -> Self:
        """Return the fault with the values of a step's parameters. Raise ScenarioInvalid if one is malformed."""
        parsed = {}
        for name, parameter in PARAMETERS.items():
            if name in written and parameter.parse is not None:
                with in_field(name):
                    parsed[parameter.field] = parameter.parse(str(written[name]), f"{where}.{name}")
        return msgspec.convert(parsed, cls)

    @property
    def needs(self) -> frozenset[str]:
        """The effects that a backend must have."""
        return frozenset((*msgspec.to_builtins(self.effect()), *msgspec.to_builtins(self.action())))

    @property
    def backends(self) -> tuple[str, ...]:
        """The backends that can apply the fault to replicas, agents and their control links."""
        if isinstance(self, WatchingFault):
            return ("sim",)
        if self.acts_on == "agent" and self.needs.difference(PROCESS_EFFECTS):
            return ("sim",)  # the live backends reach only the disks of replicas
        return tuple(backend for backend, effects in ON_NODES.items() if self.needs <= effects)

    @property
    def on_disks(self) -> bool:
        """Whether the fault acts on its targets' disks."""
        return self.group == "disk" or not self.needs.isdisjoint(ON_DISKS)

    @property
    def stops_syncs(self) -> bool:
        """Whether an allocation runs during the fault, but none of its syncs succeeds."""
        return self.effect().disk_hung or self.action().fail_write

    @property
    def on_syncs(self) -> bool:
        """Whether the fault delays, blocks or fails syncs."""
        return self.stops_syncs or self.effect().sync_latency_ms > 0

    @property
    def on_workloads(self) -> bool:
        """Whether the fault can act on allocations."""
        suits_allocations = self.acts_on == "node" or (self.acts_on == "replica" and self.on_disks)
        takes_any_target = suits_allocations and self.implied_target is None
        return takes_any_target and not isinstance(self, WatchingFault) and self.needs <= ON_WORKLOADS

    @property
    def workload_backends(self) -> tuple[str, ...]:
        """The backends that can apply the fault to allocations."""
        return WORKLOAD_BACKENDS if self.on_workloads else ()

    @property
    def ends_by_itself(self) -> bool:
        """Whether a step needs neither ``for`` nor a heal."""
        return False

    @property
    def description(self) -> str:
        """What the fault does, in one line."""
        return (self.__doc__ or "").partition("\n")[0]

    @property
    def required(self) -> tuple[str, ...]:
        """The parameters that every step must set."""
        return (*(() if self.directional else self.example_selectors()), *self._own_parameters(required=True))

    @property
    def optional(self) -> tuple[str, ...]:
        """Further parameters that a step may set."""
        return (*self._own_parameters(required=False), *self.options)

    @property
    def parameters(self) -> tuple[str, ...]:
        """All parameters that a step may set, as keys of `PARAMETERS`."""
        return (*(("from", "to", "target") if self.directional else ()), *self.required, *self.optional)

    @property
    def example(self) -> dict[str, Value | tuple[str, ...]]:
        """The parameters of a valid step."""
        values = {name: self.values[name][0] for name in self._own_parameters(required=True)}
        return {**self.example_selectors(), **values}

    def example_step(self) -> str:
        """Return the example as a step of a scenario file."""
        fields = {"t": "2s", "fault": self.name, **self.example} | ({} if self.ends_by_itself else {"for": "5s"})
        return "\n".join(("[[at]]", *(f"{name} = {json.dumps(value)}" for name, value in fields.items())))

    def synopsis(self) -> str:
        """Return the parameters in one line, with the optional ones in brackets."""
        scope = ["from + to | target"] if self.directional else []
        return ", ".join((*scope, *self.required, *(f"[{name}]" for name in self.optional)))

    def _own_parameters(self, *, required: bool) -> list[str]:
        fields = [field.name for field in _fields_of(type(self)) if field.required == required]
        return [name for name, parameter in PARAMETERS.items() if parameter.field in fields]


class Control(Protocol):
    """What the engine gives a `WatchingFault`.

    Attributes:
        nodes: The fault's targets.
        rng: A stream of the fault's own, so that removing another fault from a schedule does not change its choices.
    """

    simulator: Simulator
    nodes: tuple[str, ...]
    rng: Random

    async def inject(self, fault: Fault, nodes: Sequence[str]) -> None:
        """Inject another fault as a part of this one. It lasts until `heal`, or until this fault ends."""

    async def heal(self) -> None:
        """Heal the parts."""


class WatchingFault(Fault, frozen=True):
    """A fault that watches a simulation, and injects other faults at the right moments."""

    lasts: ClassVar[Length] = "long"

    async def watch(self, control: Control) -> None:
        """Run until the work is done, or until the end of the fault cancels it."""
        raise NotImplementedError

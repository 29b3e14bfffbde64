"""A step: one fault with its selectors, values and times. Scenarios, plans and commands all give faults as steps."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from chaos.backends.support import BACKENDS, WORKLOAD_BACKENDS
from chaos.errors import FaultUnsupported, ScenarioInvalid, did_you_mean, in_field
from chaos.faults.base import Fault
from chaos.faults.clock import ONLY_SKERRY, ONLY_SKERRY_HINT
from chaos.faults.network import DnsFault
from chaos.faults.parameters import PARAMETERS, Duration, parse_seconds
from chaos.faults.registry import FAULTS, check_supported, find_fault
from chaos.faults.selectors import check_selector, job_selectors, map_terms, parts_of, terms_of
from chaos.faults.triggers import COUNT_MAX, LOG, SUBJECT, SYNC, TRIGGERS

SYNC_FAULTS = ("kill", "power")
"""The faults that can start at a sync."""

Id = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,31}$(?!\n)")]


class Step(
    Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, rename={"from_": "from", "for_": "for"}
):
    """One step of the schedule: inject or heal a fault at time `t`. `PARAMETERS` describes the fault's fields."""

    t: Duration
    """When the step happens, from the start of the load."""
    id: Id | None = None
    """A name for the fault, so that a later step can heal it."""
    fault: str | None = None
    """The fault to inject. ``skerry chaos faults`` describes each."""
    heal: str | None = None
    """The `id` of the fault to end, or ``*`` for all."""
    for_: Duration | None = None
    """How long the fault lasts."""
    on: str | None = None
    """A trigger. The fault starts at the first such event after `t`."""
    within: Duration | None = None
    """How long after `t` that event may come. By default, as long as the fault still fits into the scenario."""
    of: str | None = None
    """The members whose log or syncs are watched, chosen at `t`. By default all, or the `target` of a ``sync``."""
    pattern: Annotated[str, Meta(max_length=200)] | None = None
    """A text that the log line must contain. ``*`` stands for any text."""
    count: Annotated[int, Meta(ge=1, le=COUNT_MAX)] | None = None
    """The fault starts at a member's Nth sync or matching line after `t`. By default, at the first."""
    groups: tuple[str, ...] = ()
    bridge: str | None = None
    from_: str | None = None
    to: str | None = None
    target: str | None = None
    latency: Duration | None = None
    jitter: Duration | None = None
    loss: str | None = None
    rate: str | None = None
    period: Duration | None = None
    traffic: str | None = None
    port: int | str | None = None
    offset: str | None = None
    drift: str | None = None
    after: Duration | None = None
    files: str | None = None
    cpu: int | str | None = None
    point: int | str | None = None
    role: str | None = None
    run: str | None = None
    undo: str | None = None
    timeout: Duration | None = None
    exits: str | None = None
    removes: str | None = None
    file: str | None = None
    search: bool = False
    """A search may use this `command` or `apply`: at any time, and without the scenario's other steps."""
    may_be_idle: bool = False
    """The run may pass although this network fault met no traffic, as with a cache or an open circuit breaker."""

    @property
    def is_admin(self) -> bool:
        """Whether the step runs a command or applies a file."""
        return self.fault in FAULTS and FAULTS[self.fault].group == "admin"

    @property
    def parameters(self) -> dict[str, str | int | tuple[str, ...]]:
        """The fault's parameters that are set, as written."""
        values = {name: getattr(self, "from_" if name == "from" else name) for name in PARAMETERS}
        return {name: value for name, value in values.items() if value not in (None, ())}

    @property
    def definition(self) -> Fault:
        """The fault of a valid step, with the step's values."""
        return FAULTS[self.fault or ""].parse(self.parameters)

    @property
    def at_ms(self) -> int:
        """The step's `t`."""
        return round(1000 * parse_seconds(self.t, "t"))

    @property
    def for_ms(self) -> int:
        """The step's `for`, or 0 if it has none."""
        return round(1000 * parse_seconds(self.for_, "for")) if self.for_ else 0

    @property
    def selectors(self) -> list[str]:
        """All selectors that the step uses. ``trigger`` is replaced by an example of a selector."""
        return [selector for _, selector in self.selector_fields]

    @property
    def selector_fields(self) -> list[tuple[str, str]]:
        """Like `selectors`, as (field, selector)."""
        step = self.aimed_at(TRIGGERS[self.on].example_subject) if self.on in TRIGGERS else self
        names = ("bridge", "from", "to", "target", "exits", "removes")
        single = zip(names, (step.bridge, step.from_, step.to, step.target, step.exits, step.removes), strict=True)
        groups = [("groups", group) for group in step.groups]
        return groups + [(name, selector) for name, selector in single if selector is not None]

    @property
    def names_subject(self) -> bool:
        """Whether the step uses the selector ``trigger``."""
        return self.aimed_at("") != self.aimed_at(SUBJECT)

    @property
    def watched(self) -> str:
        """The selector of the members whose log or syncs the trigger watches."""
        if self.on == SYNC and self.target and not self.names_subject:
            return self.target
        return self.of or "job:*"

    @property
    def reach(self) -> list[str]:
        """Like `selectors`, but for a log or sync trigger, ``trigger`` becomes ``job:*``: any member of the system."""
        return (self.aimed_at("job:*") if self.on in (LOG, SYNC) else self).selectors

    def map_selectors(self, change: Callable[[str], str]) -> Step:
        """Return the step with `change` applied to each of its selectors."""
        names = ("bridge", "from_", "to", "target", "exits", "removes", "of")
        selectors = {name: getattr(self, name) for name in names}
        changed = {name: change(selector) for name, selector in selectors.items() if selector}
        return replace(self, groups=tuple(map(change, self.groups)), **changed)

    def aimed_at(self, subject: str) -> Step:
        """Return the step as it is injected once its trigger has fired for the selector `subject`."""

        def aim(selector: str) -> str:
            return map_terms(selector, lambda term: subject if term == SUBJECT else term)

        return replace(self.map_selectors(aim), on=None, within=None, of=None, pattern=None, count=None)

    @property
    def workloads_only(self) -> bool:
        """Whether the fault acts on nothing but workloads. Agents have no control links to each other."""
        parts = terms_of(*self.selectors)
        among_selected = bool(self.groups or self.from_ or self.fault == "ring")
        among_agents = among_selected and all(part.startswith("agent:") for part in parts)
        return bool(job_selectors(parts) or self.port) or self.traffic == "workloads" or among_agents or self.is_admin

    @property
    def needs_real_workloads(self) -> bool:
        """Whether the step must reach into allocations. An update needs only the API."""
        return self.workloads_only and not self.file

    @property
    def destroys_replica_data(self) -> bool:
        """Whether the fault cuts the power of a replica, damages its disk, or makes its data expire."""
        if self.fault is None or self.workloads_only:
            return False
        if self.definition.effect().expires_data:
            return not all(term.startswith("agent:") for term in terms_of(self.target or ""))
        return FAULTS[self.fault].acts_on != "agent" and FAULTS[self.fault].effect().powered_off

    @property
    def backends(self) -> tuple[str, ...]:
        """The backends that support the step."""
        if self.fault is None:
            return BACKENDS
        fault = FAULTS[self.fault]
        return fault.workload_backends if self.workloads_only else fault.backends


class ScheduledFault(Struct, frozen=True):
    """A fault with its start and end, in seconds of load. A trigger delays both by at most `wait_s`."""

    id: str
    step: Step
    start_s: float
    end_s: float
    wait_s: float = 0

    @classmethod
    def of(cls, id: str, step: Step) -> ScheduledFault:
        """Schedule a step by its own ``t`` and ``for``."""
        return cls(id, step, step.at_ms / 1000, (step.at_ms + step.for_ms) / 1000)

    def never_began(self, why: str) -> str:
        """Say that the fault's trigger did not fire."""
        return f"{self.step.fault} never began: {why} between {self.start_s:g} s and {self.start_s + self.wait_s:g} s"


def _check_trigger(step: Step, where: str) -> None:
    if step.on is None:
        if step.within is not None or step.names_subject:
            raise ScenarioInvalid(f"{where}: `within` and the selector `{SUBJECT}` need `on`", hint='add on = "EVENT"')
    elif step.on not in TRIGGERS:
        hint = f"{did_you_mean(step.on, TRIGGERS)}valid options: {', '.join(TRIGGERS)}"
        raise ScenarioInvalid(f"{where}: there is no trigger {step.on!r}", hint=hint, path=("on",))
    elif step.for_ is None and not step.definition.ends_by_itself:
        raise ScenarioInvalid(f"{where}: a fault with a trigger needs a duration", hint='set for = "5s"')


def _check_member_trigger(step: Step, where: str) -> None:
    if step.on != LOG and step.pattern is not None:
        raise ScenarioInvalid(f"{where}: only the trigger {LOG} takes a pattern", hint=f'set on = "{LOG}"')
    if step.on not in (LOG, SYNC):
        if step.of is not None or step.count is not None:
            hint = f'set on = "{LOG}" or on = "{SYNC}"'
            raise ScenarioInvalid(f"{where}: `of` and `count` need a trigger on log lines or syncs", hint=hint)
        return
    check_selector(step.watched, where)
    for term in terms_of(step.watched):
        if not job_selectors([term]):
            hint = "select members of the [system], as in job:NAME/0 or role:leader"
            raise ScenarioInvalid(f"{where}: the trigger {step.on} cannot watch {term}", hint=hint)
    if step.on == LOG:
        if not step.pattern or "\n" in step.pattern:
            hint = 'set pattern = "saving * to disk", where * stands for any text'
            raise ScenarioInvalid(f"{where}: the trigger {LOG} needs a pattern of one line", hint=hint)
    elif step.fault not in SYNC_FAULTS:
        hint = f"use {' or '.join(SYNC_FAULTS)}"
        raise ScenarioInvalid(f"{where}: {step.fault} cannot start at a sync", hint=hint)
    elif (step.of or step.names_subject) and SUBJECT not in parts_of(step.target or ""):
        hint = f'set target = "{SUBJECT}"'
        raise ScenarioInvalid(f"{where}: a fault at a sync must hit the member that called it", hint=hint)


def check_fault(step: Step, where: str) -> None:
    """Raise ScenarioInvalid unless the step names a fault and gives it valid parameters."""
    spec, given = find_fault(step.fault or "", where), step.parameters
    hint = f"`skerry chaos faults {spec.name}` shows its parameters"
    for name in spec.required:
        if name not in given:
            raise ScenarioInvalid(f"{where}: fault {spec.name} needs {name}", hint=_with_example(hint, spec, name))
    for name in given:
        if name not in spec.parameters:
            hint = f"it takes {spec.synopsis() or 'no parameters'}; {hint}"
            raise ScenarioInvalid(f"{where}: fault {spec.name} does not take {name}", hint=hint, path=(name,))
    if spec.directional and given.keys() & {"from", "to", "target"} not in ({"from", "to"}, {"target"}):
        raise ScenarioInvalid(f"{where}: fault {spec.name} needs either from and to, or target", hint=hint)
    if len(step.groups) == 1:
        raise ScenarioInvalid(f"{where}: a partition needs at least two groups")
    spec.parse(given, where)
    if step.files and not step.workloads_only:
        raise ScenarioInvalid(f"{where}: files needs a target of allocations", hint="on a replica, the log is hit")
    if step.may_be_idle and spec.group != "network":
        raise ScenarioInvalid(f"{where}: only a network fault takes may_be_idle", hint="remove it")
    _check_trigger(step, where)
    _check_member_trigger(step, where)
    for name, selector in step.selector_fields:
        with in_field(name):
            check_selector(selector, where)
    if step.is_admin:
        _check_admin_step(step, where)
    elif step.search:
        raise ScenarioInvalid(f"{where}: only command and apply take search", hint="a search draws the others itself")
    elif step.workloads_only:
        _check_workload_fault(step, where)
    elif not spec.backends:
        hint = f'select allocations, as in target = "{spec.example["target"]}"'
        raise ScenarioInvalid(f"{where}: fault {spec.name} acts only on workloads", hint=hint)


def _with_example(hint: str, spec: Fault, parameter: str) -> str:
    return f"for example, {parameter} = {json.dumps(spec.example[parameter])}; {hint}"


def _check_admin_step(step: Step, where: str) -> None:
    for term in terms_of(*step.selectors):
        if not job_selectors([term]):
            hint = "select them as in job:NAME/0 or role:leader"
            raise ScenarioInvalid(f"{where}: a command acts only on allocations, and not on {term}", hint=hint)
    if step.file and step.for_:
        hint = "omit for; to go back, apply the earlier file in another step"
        raise ScenarioInvalid(f"{where}: an apply lasts as long as its rollout, and is not undone", hint=hint)
    if step.removes and step.undo:
        raise ScenarioInvalid(f"{where}: removes is for good, so it has no undo", hint="use exits instead")
    if step.search and (step.on or (step.undo and not step.for_)):
        raise ScenarioInvalid(f"{where}: a search times the step itself", hint="use t and for, and not on or heal")


def _check_workload_fault(step: Step, where: str) -> None:
    spec = FAULTS[step.fault or ""]
    if spec.group == "clock":
        message = f"{where}: fault {spec.name} cannot act on allocations: {ONLY_SKERRY}"
        raise ScenarioInvalid(message, hint=ONLY_SKERRY_HINT)
    if not spec.on_workloads:
        hint = "`skerry chaos faults` shows which faults can"
        raise ScenarioInvalid(f"{where}: fault {spec.name} cannot act on allocations", hint=hint)
    if step.traffic == "control":
        hint = "control links connect replicas to each other and to agents; omit traffic"
        raise ScenarioInvalid(f'{where}: traffic is "control", but the fault selects no control link', hint=hint)
    if not job_selectors(step.selectors):
        return
    takes_nodes = spec.group == "network" and not isinstance(spec, DnsFault)
    others = ("job:", "role:", "agent:", "rest") if takes_nodes else ("job:", "role:")
    for part in terms_of(*step.selectors):
        if not part.startswith(others):
            hint = "use two faults with the same t; a job's own leader is written job:NAME/leader"
            raise ScenarioInvalid(f"{where}: fault {spec.name} cannot select both allocations and {part}", hint=hint)


def check_steps_supported(steps: Iterable[Step], backend: str) -> None:
    """Raise FaultUnsupported unless the backend supports these valid steps."""
    unsupported = [step for step in steps if backend not in step.backends]
    for step in unsupported:
        if step.workloads_only:
            raise FaultUnsupported(
                f"the {backend} backend cannot apply {step.fault} to the workloads of {', '.join(step.selectors)}",
                hint=f"simulated workloads run no programs; use --backend {' or '.join(WORKLOAD_BACKENDS)}",
            )
    check_supported((step.fault for step in unsupported), backend)

"""The scenario file format (TOML): schema, validation and loading of built-in and user scenarios.

Every fault must end, either after its `for` duration or at a later ``heal = "<fault id>"`` step.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from importlib import resources
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct, field

from chaos.checkers import CHECKERS
from chaos.errors import ScenarioInvalid
from chaos.faults.parameters import PARAMETERS
from chaos.faults.parameters import parse_seconds as parse_seconds
from chaos.faults.registry import find_fault
from chaos.scenario.params import apply_params
from chaos.scenario.results import Value
from chaos.scenario.selectors import check_selector

FILE_BYTES_MAX = 256 << 10
STEPS_MAX = 256

_RATE = re.compile(r"([0-9]+(?:\.[0-9]+)?)/s")

EVENTUALLY = ("leader", "all-placed", "state-hash-equal")
SOMETIMES = (
    "leader-changed",
    "write-during-fault",
    "placed-during-fault",
    "unknown-outcome",
    "link-cut",
    "process-restarted",
    "replaced",
)
BUDGET = ("unavailable_ms", "elect_ms", "acked_lost", "double_run_ms", "elections", "replaced_ms", "overlap_ms")

Id = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,31}$")]

_SUFFIX = ".toml"


class ClusterSize(Struct, frozen=True, forbid_unknown_fields=True):
    """The minimum cluster size that the scenario needs."""

    replicas: Annotated[int, Meta(ge=1, le=5)] = 3
    agents: Annotated[int, Meta(ge=0, le=1000)] = 0


class Load(Struct, frozen=True, forbid_unknown_fields=True):
    """The client load: job submissions, sent to every replica in turn."""

    rate: str = "20/s"
    jobs: Annotated[int, Meta(ge=1, le=1000)] = 32
    """Number of distinct jobs. Each is resubmitted repeatedly with new request IDs."""
    order: Literal["round-robin", "sequential"] = "round-robin"
    """`sequential` gives each job an equal slice of the duration, so new allocations are needed throughout the run."""
    replicas: Annotated[int, Meta(ge=0, le=100)] = 0
    """Allocations per job. With 0 the load only exercises the Raft log."""
    command: tuple[str, ...] = ("/bin/true",)
    kind: Literal["service", "batch"] = "batch"
    on_disconnect: Literal["replace", "keep", "stop"] = "replace"
    grace: Annotated[int, Meta(ge=0, le=3600)] = 5
    """Seconds between SIGTERM and SIGKILL."""
    timeout: str = "2s"

    @property
    def per_second(self) -> float:
        """Total submissions per second across all clients."""
        found = _RATE.fullmatch(self.rate)
        assert found is not None, "checked when parsed"
        return float(found.group(1))


class Step(Struct, frozen=True, forbid_unknown_fields=True, rename={"from_": "from", "for_": "for"}):
    """One step of the schedule: inject or heal a fault at time `t`. `PARAMETERS` describes the fault's fields."""

    t: str
    id: Id | None = None
    fault: str | None = None
    heal: str | None = None
    for_: str | None = None
    groups: tuple[str, ...] = ()
    bridge: str | None = None
    from_: str | None = None
    to: str | None = None
    target: str | None = None
    latency: str | None = None
    jitter: str | None = None
    loss: str | None = None
    rate: str | None = None
    period: str | None = None
    offset: str | None = None
    drift: str | None = None
    after: str | None = None
    cpu: int | str | None = None
    point: int | str | None = None
    role: str | None = None

    @property
    def parameters(self) -> dict[str, str | int | tuple[str, ...]]:
        """The fault's parameters that are set, as written."""
        values = {name: getattr(self, "from_" if name == "from" else name) for name in PARAMETERS}
        return {name: value for name, value in values.items() if value not in (None, ())}

    def amounts(self, where: str = "step") -> dict[str, int]:
        """Return the parameters that are not selectors, each in the unit that `PARAMETERS` gives."""
        return {
            name: parse(value, f"{where}.{name}")
            for name, value in self.parameters.items()
            if (parse := PARAMETERS[name].parse) is not None and not isinstance(value, tuple)
        }

    @property
    def selectors(self) -> list[str]:
        """All node selectors that the step uses."""
        return [each for each in (*self.groups, self.bridge, self.from_, self.to, self.target) if each is not None]


class Expect(Struct, frozen=True, forbid_unknown_fields=True):
    """Expectations: invariants (`always`), recovery deadlines (`eventually`), coverage (`sometimes`), metric limits."""

    always: tuple[str, ...] = ()
    eventually: dict[str, str] = field(default_factory=dict)
    sometimes: tuple[str, ...] = ()
    budget: dict[str, int] = field(default_factory=dict)


class Scenario(Struct, frozen=True, forbid_unknown_fields=True):
    """A scenario file."""

    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$")]
    lesson: Annotated[str, Meta(max_length=500)] = ""
    seed: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] = 0
    duration: str = "15s"
    params: dict[str, Value] = field(default_factory=dict)
    """The parameters' values in this run."""
    cluster: ClusterSize = field(default_factory=ClusterSize)
    load: Load = field(default_factory=Load)
    at: Annotated[tuple[Step, ...], Meta(max_length=STEPS_MAX)] = ()
    expect: Expect = field(default_factory=Expect)


class ScheduledFault(Struct, frozen=True):
    """A fault with its start and end, in seconds from the start of the load."""

    id: str
    step: Step
    start_s: float
    end_s: float


def parse_scenario(text: str, source: str, params: Mapping[str, str] | None = None) -> Scenario:
    """Parse and validate a scenario.

    Args:
        text: The TOML document.
        source: The file name, for error messages.
        params: Values that replace the defaults of the ``[params]`` table.

    Raises:
        ScenarioInvalid: The scenario is invalid.
    """
    if len(text.encode()) > FILE_BYTES_MAX:
        raise ScenarioInvalid(f"{source} is larger than {FILE_BYTES_MAX} bytes")
    try:
        scenario = msgspec.convert(apply_params(tomllib.loads(text), params or {}, source), Scenario)
    except tomllib.TOMLDecodeError as error:
        raise ScenarioInvalid(f"{source} is not TOML: {error}", hint="for examples, see skerry chaos ls") from None
    except msgspec.ValidationError as error:
        raise ScenarioInvalid(
            f"{source}: {error}",
            hint="docs/guides/chaos.md shows the fields, and `skerry chaos faults` those of each fault",
        ) from None
    _check_load(scenario, source)
    _check_expect(scenario.expect, source)
    fault_schedule(scenario, source)
    return scenario


def _check_load(scenario: Scenario, source: str) -> None:
    if _RATE.fullmatch(scenario.load.rate) is None or not 0 < scenario.load.per_second <= 10_000:
        raise ScenarioInvalid(f'{source}: load.rate must be like "20/s", not {scenario.load.rate!r}')
    parse_seconds(scenario.load.timeout, f"{source}: load.timeout")


def _check_expect(expect: Expect, source: str) -> None:
    for kind, names, known in (
        ("always", expect.always, tuple(CHECKERS)),
        ("eventually", tuple(expect.eventually), EVENTUALLY),
        ("sometimes", expect.sometimes, SOMETIMES),
        ("budget", tuple(expect.budget), BUDGET),
    ):
        for name in names:
            if name not in known:
                raise ScenarioInvalid(
                    f"{source}: expect.{kind} has no option {name!r}", hint=f"valid options: {', '.join(known)}"
                )
    for name, limit in expect.eventually.items():
        parse_seconds(limit, f"{source}: expect.eventually.{name}")


def fault_schedule(scenario: Scenario, source: str = "scenario") -> list[ScheduledFault]:
    """Return all faults with their end times, sorted by start. Raise ScenarioInvalid if the schedule is invalid."""
    duration = parse_seconds(scenario.duration, f"{source}: duration")
    starts: dict[str, tuple[float, Step]] = {}
    ends: dict[str, float] = {}
    for number, step in enumerate(scenario.at, 1):
        where = f"{source}: at[{number - 1}]"
        at = parse_seconds(step.t, f"{where}.t")
        if at > duration:
            raise ScenarioInvalid(f"{where}: t = {step.t} is after the end of the scenario ({scenario.duration})")
        if (step.fault is None) == (step.heal is None):
            raise ScenarioInvalid(f"{where}: set either fault or heal")
        if step.fault is not None:
            id = step.id or f"f{number}"
            if id in starts:
                raise ScenarioInvalid(f"{where}: id {id!r} is used twice")
            check_fault(step, where)
            starts[id] = (at, step)
            if step.for_ is not None:
                ends[id] = at + parse_seconds(step.for_, f"{where}.for")
            continue
        begun = [id for id, (start, _) in starts.items() if start < at]
        healed = begun if step.heal == "*" else [step.heal or ""]
        for id in healed:
            if id not in starts:
                raise ScenarioInvalid(f"{where}: heal names {id!r}, and no earlier fault has that id")
            ends[id] = min(at, ends.get(id, at))
    for id, (start, _) in starts.items():
        if id not in ends:
            raise ScenarioInvalid(
                f"{source}: fault {id!r} never ends", hint='set for = "5s", or add a later heal step with its id'
            )
        if not start < ends[id] <= duration:
            raise ScenarioInvalid(f"{source}: fault {id!r} must end after it starts and before the scenario ends")
    found = [ScheduledFault(id, step, start, ends[id]) for id, (start, step) in starts.items()]
    return sorted(found, key=lambda fault: fault.start_s)


def check_fault(step: Step, where: str) -> None:
    """Raise ScenarioInvalid unless the step names a fault and gives it valid parameters."""
    spec, given = find_fault(step.fault or "", where), step.parameters
    hint = f"`skerry chaos faults {spec.name}` shows its parameters"
    for name in spec.required:
        if name not in given:
            raise ScenarioInvalid(f"{where}: fault {spec.name} needs {name}", hint=hint)
    for name in given:
        if name not in spec.parameters:
            raise ScenarioInvalid(f"{where}: fault {spec.name} does not take {name}", hint=hint)
    if spec.directional and given.keys() & {"from", "to", "target"} not in ({"from", "to"}, {"target"}):
        raise ScenarioInvalid(f"{where}: fault {spec.name} needs either from and to, or target", hint=hint)
    if len(step.groups) == 1:
        raise ScenarioInvalid(f"{where}: a partition needs at least two groups")
    amounts = step.amounts(where)
    if spec.group == "network" and amounts and not any(amounts.values()):
        raise ScenarioInvalid(f"{where}: fault {spec.name} has no effect with {' and '.join(amounts)} at zero")
    for selector in step.selectors:
        check_selector(selector, where)


def builtin_scenarios() -> list[Scenario]:
    """Return the built-in scenarios, sorted by name."""
    found = [
        entry for entry in resources.files("chaos").joinpath("scenarios").iterdir() if entry.name.endswith(_SUFFIX)
    ]
    return [
        parse_scenario(entry.read_text(encoding="utf-8"), entry.name)
        for entry in sorted(found, key=lambda entry: entry.name.removesuffix(_SUFFIX))
    ]


def load_scenario(name_or_path: str) -> Scenario:
    """Load a built-in scenario by name, or a scenario file by path.

    Raises:
        ScenarioInvalid: The scenario does not exist or is invalid.
    """
    if name_or_path.endswith(_SUFFIX) or "/" in name_or_path:
        try:
            text = Path(name_or_path).read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise ScenarioInvalid(f"cannot read {name_or_path}: {error}", hint="pass the path of a TOML file") from None
        return parse_scenario(text, name_or_path)
    known = {scenario.name: scenario for scenario in builtin_scenarios()}
    if name_or_path not in known:
        raise ScenarioInvalid(f"there is no scenario {name_or_path!r}", hint=f"built-in scenarios: {', '.join(known)}")
    return known[name_or_path]

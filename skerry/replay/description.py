"""The TOML file that describes a replay: the cluster's nodes and sites, how to read the workload, and the policies."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.config.quantities import UnitError, duration
from scheduler.model.features import sites
from scheduler.model.features.learning import POLICY_FORMAT
from scheduler.model.features.sites import CarbonSeries, NodeFacts, PowerCurve, Price, Site
from scheduler.model.limits import SITES_MAX
from scheduler.model.resources import Overcommit, parse_factor
from scheduler.model.types import LABEL_VALUE_PATTERN, NAME_PATTERN, Gpus, LabelValue, Name
from scheduler.model.units import GPUS_MAX, parse_cpu_millicores, parse_memory_bytes
from skerry.errors import BadReplayInput
from skerry.replay.files import error_at, read_csv, read_lines, read_model
from skerry.replay.policies import Policy

NODES_MAX: Final = 20_000
POLICIES_MAX: Final = 6
"""As many as a plot has colours."""
DESCRIPTION_CHARS_MAX: Final = 1 << 20
DURATION_MS_MAX: Final = 10 * 366 * 86_400_000
_YEARS: Final = range(1971, 3000)


class Cpu(int):
    """Millicores, written as in a job file."""


class Memory(int):
    """Bytes, written as in a job file."""


class Duration(int):
    """Milliseconds, written like ``5m``."""


class _Table(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options shared by the tables of the file."""


class Size(_Table, frozen=True, kw_only=True):
    """The requests of a VM or of one processor."""

    cpu: Cpu = Cpu(1000)
    memory: Memory = Memory(256 << 20)


class WorkloadOptions(_Table, frozen=True, kw_only=True):
    """Defaults for values that a workload file lacks."""

    time_scale: Annotated[float, Meta(ge=0, le=1000)] = 1.0
    """Multiplies submit times, so a value below 1 raises the load."""
    processor: Size = Size()
    """SWF: what a job requests per processor."""
    processors_per_allocation: Annotated[int, Meta(ge=1, le=1 << 24)] | None = None
    """SWF: the most processors in one allocation. By default, as many as the smallest node has."""
    made_up_deadlines: bool = False
    """SWF: a job is due its run time plus a slack after submission. The slack is 1 to 4 run times, by job number, and
    at least an hour. A job without an estimate gets its run time as one."""
    slack: Duration | None = None
    """SWF: the same slack for all made-up deadlines."""
    sizes: Annotated[tuple[Size, ...], Meta(min_length=1, max_length=64)] = (Size(),)
    """Utilisation CSV: the rows are divided into equal consecutive parts, one for each size."""
    sample_period: Duration = Duration(300_000)
    """Utilisation CSV: the time between two columns."""
    fill_percent: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """openb: draw tasks at random until they have requested this share of the GPUs."""
    seed: Annotated[int, Meta(ge=0, le=1 << 32)] = 0


class _NodeGroup(_Table, frozen=True, kw_only=True):
    count: Annotated[int, Meta(ge=1, le=NODES_MAX)] = 1
    cpu: Cpu | None = None
    memory: Memory | None = None
    gpus: Annotated[int, Meta(ge=0, le=GPUS_MAX)] = 0
    gpu_model: LabelValue = ""
    file: str | None = None
    site: Name | None = None
    price: Price | None = None
    power: PowerCurve | None = None

    def __post_init__(self) -> None:
        if self.file is None and (self.cpu is None or self.memory is None):
            raise ValueError("nodes need `cpu` and `memory`, or a `file` that lists them")
        if self.file is not None and (self.cpu or self.memory or self.gpus or self.gpu_model or self.count > 1):
            raise ValueError("nodes from a `file` take their number and size from it")


class _CarbonFile(_Table, frozen=True, kw_only=True):
    file: str
    column: str


class _Site(_Table, frozen=True, kw_only=True):
    name: Name
    latency_ms: sites.Latencies = {}
    carbon: _CarbonFile | None = None


class _Factors(_Table, frozen=True, kw_only=True):
    cpu: float = 1
    memory: float = 1


class _File(_Table, frozen=True, kw_only=True):
    nodes: Annotated[tuple[_NodeGroup, ...], Meta(min_length=1, max_length=1000)]
    start: Annotated[datetime, Meta(tz=True)] = datetime(2022, 1, 1, tzinfo=UTC)
    interval: Duration = Duration(300_000)
    duration: Duration | None = None
    overcommit: _Factors = _Factors()
    sites: Annotated[tuple[_Site, ...], Meta(max_length=SITES_MAX)] = ()
    clients: Annotated[dict[Name, Annotated[float, Meta(gt=0, le=1e9)]], Meta(max_length=256)] = {}
    workload: WorkloadOptions = WorkloadOptions()
    policies: Annotated[tuple[Policy, ...], Meta(max_length=POLICIES_MAX)] = ()


class Node(Struct, frozen=True):
    """A node's physical capacity, site, price and power curve."""

    cpu_millicores: int
    memory_bytes: int
    gpus: Gpus = Gpus()
    facts: NodeFacts = sites.NO_FACTS


class Description(Struct, frozen=True, kw_only=True):
    """A cluster to replay a workload on. Node `i` is registered as ``node-i`` and has slot `i`.

    Attributes:
        start_ms: The Unix time at which the workload starts. It selects the carbon intensities.
        interval_ms: How often the cluster is measured and the policy's controllers run.
        duration_ms: When to stop. None replays the whole workload.
        clients: The relative number of clients in each region.
    """

    nodes: tuple[Node, ...]
    start_ms: int = 1_640_995_200_000
    interval_ms: int = 300_000
    duration_ms: int | None = None
    overcommit: Overcommit = Overcommit()
    sites: dict[str, Site] = {}
    clients: dict[str, float] = {}
    workload: WorkloadOptions = WorkloadOptions()
    policies: tuple[Policy, ...] = ()


def read_description(file: Path) -> Description:
    """Read a description and the files that it names, which are relative to it. Raises BadReplayInput."""
    source = _Source(file)
    parsed = source.parse()
    if parsed.start.year not in _YEARS:
        raise source.error("start", "the start is out of range", f"use a year from {_YEARS[0]} to {_YEARS[-1]}")
    for table, names in (
        ("sites", [site.name for site in parsed.sites]),
        ("policies", [policy.name for policy in parsed.policies]),
    ):
        for number, name in enumerate(names):
            if name in names[:number]:
                raise source.error(f"{table}[{number}].name", f"the name {name} is used twice", "rename one of them")
    found = {site.name: _site(file, site) for site in parsed.sites}
    nodes: list[Node] = []
    for number, group in enumerate(parsed.nodes):
        if group.site is not None and group.site not in found:
            raise source.error(f"nodes[{number}].site", f"there is no site {group.site}", "add it as [[sites]]")
        facts = NodeFacts(group.site, group.price, group.power)
        if group.file is None:
            gpus = Gpus(group.gpus, group.gpu_model)
            nodes += [Node(int(group.cpu or 0), int(group.memory or 0), gpus, facts)] * group.count
        else:
            nodes += read_openb_nodes(file.parent / group.file, facts)
        if len(nodes) > NODES_MAX:
            raise source.error(f"nodes[{number}]", "there are too many nodes", f"the limit is {NODES_MAX}")
    percents = []
    for resource in ("cpu", "memory"):
        try:
            percents.append(parse_factor(resource, f"{getattr(parsed.overcommit, resource):g}"))
        except UnitError as error:
            raise source.error(f"overcommit.{resource}", str(error), error.hint) from None
    policies = tuple(
        replace(policy, learned=read_model(file.parent / policy.learned, POLICY_FORMAT))
        if isinstance(policy.learned, str)
        else policy
        for policy in parsed.policies
    )
    return Description(
        nodes=tuple(nodes),
        start_ms=int(parsed.start.timestamp() * 1000),
        interval_ms=int(parsed.interval),
        duration_ms=parsed.duration and int(parsed.duration),
        overcommit=Overcommit(*percents),
        sites=found,
        clients=parsed.clients,
        workload=parsed.workload,
        policies=policies,
    )


def read_openb_nodes(file: Path, facts: NodeFacts = sites.NO_FACTS) -> Iterator[Node]:
    """Read a node list of Alibaba's ``cluster-trace-gpu-v2023``. Raises BadReplayInput."""
    for count, row in enumerate(read_csv(file, ("cpu_milli", "memory_mib", "gpu", "model"))):
        if count >= NODES_MAX:
            raise row.error("cpu_milli", "there are too many nodes", f"the limit is {NODES_MAX}")
        if not re.match(LABEL_VALUE_PATTERN, model := row.get("model")):
            raise row.error("model", f"model is {model[:40]!r}", "use at most 63 letters, digits, - _ .")
        gpus = Gpus(row.whole("gpu", 0, GPUS_MAX), model)
        yield Node(row.whole("cpu_milli", 1), row.whole("memory_mib", 1, 1 << 30) << 20, gpus, facts)


def read_carbon(file: Path, column: str) -> CarbonSeries:
    """Read g CO2/kWh from a CSV file with ISO 8601 times in the column ``utc``. An empty cell repeats the last value.

    Raises:
        BadReplayInput: The file is malformed, or its times do not increase.
    """
    times_ms, values = list[int](), list[float]()
    for row in read_csv(file, ("utc", column)):
        try:
            time = datetime.fromisoformat(row.get("utc"))
        except ValueError:
            time = datetime.min.replace(tzinfo=UTC)
        if time.year not in _YEARS:
            raise row.error("utc", f"utc is {row.get('utc')[:40]!r}", "write a time such as 2022-06-01 13:00")
        time_ms = int(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000)
        if times_ms and time_ms <= times_ms[-1]:
            raise row.error("utc", "the time is not later than the one before", "sort the rows by time")
        if len(values) >= sites.CARBON_POINTS_MAX:
            raise row.error("utc", "there are too many rows", f"the limit is {sites.CARBON_POINTS_MAX}")
        if row.get(column) or values:
            times_ms.append(time_ms)
            values.append(row.number(column, 0, 10_000) if row.get(column) else values[-1])
    return CarbonSeries(tuple(times_ms), tuple(values))


def read_latencies(file: Path) -> dict[str, dict[str, float]]:
    """Read round-trip times by site and place from a CSV file with the columns ``from``, ``to`` and ``avg_ms``.

    Raises:
        BadReplayInput: The file is malformed, repeats a pair or exceeds a limit.
    """
    table: dict[str, dict[str, float]] = {}
    for row in read_csv(file, ("from", "to", "avg_ms")):
        for column in ("from", "to"):
            if not re.match(NAME_PATTERN, row.get(column)):
                hint = "use at most 63 lowercase letters, digits and -"
                raise row.error(column, f"{column} is {row.get(column)[:40]!r}", hint)
        times_ms = table.setdefault(row.get("from"), {})
        if row.get("to") in times_ms:
            raise row.error("to", f"{row.get('from')} to {row.get('to')} is repeated", "keep one row for each pair")
        times_ms[row.get("to")] = row.number("avg_ms", 0, 60_000)
        if len(table) > SITES_MAX:
            raise row.error("from", "there are too many sites", f"the limit is {SITES_MAX}")
        if len(times_ms) > sites.LATENCIES_MAX:
            raise row.error("to", "the site has too many rows", f"the limit is {sites.LATENCIES_MAX}")
    return table


def _site(file: Path, site: _Site) -> Site:
    carbon = CarbonSeries() if site.carbon is None else read_carbon(file.parent / site.carbon.file, site.carbon.column)
    return Site(site.name, site.latency_ms, carbon)


def _quantity(kind: type, value: Any) -> Any:
    if kind is Duration and not str(value)[-1:].isalpha():
        raise ValueError('a duration needs a unit, as in "5m"')
    parse = {Cpu: parse_cpu_millicores, Memory: parse_memory_bytes}.get(kind, lambda text: duration(text, "ms"))
    try:
        amount = parse(str(value))
    except UnitError as error:
        raise ValueError(f"{error}; {error.hint}") from None
    if kind is Duration and not 1000 <= amount <= DURATION_MS_MAX:
        raise ValueError("a duration must be between a second and ten years")
    if amount <= 0:
        raise ValueError("the amount must be above zero")
    return kind(amount)


class _Source:
    """The text of a description, which can locate a path such as ``nodes[1].cpu``."""

    def __init__(self, file: Path) -> None:
        self._file, self._lines, chars = file, list[str](), 0
        for number, line in read_lines(file):
            self._lines.append(line)
            if (chars := chars + len(line) + 1) > DESCRIPTION_CHARS_MAX:
                raise error_at(file, number, 1, "the file is too large", "a description may have at most 1 MiB")

    def parse(self) -> _File:
        try:
            return msgspec.convert(tomllib.loads("\n".join(self._lines) + "\n"), _File, dec_hook=_quantity)
        except msgspec.ValidationError as error:
            problem, _, place = str(error).partition(" - at ")
            path = place.rpartition("$")[2].strip("`.")
            if unknown := re.search(r"unknown field `(.*)`", problem):
                path = f"{path}.{unknown[1]}".lstrip(".")
            raise self.error(path, f"{path}: {problem}" if path else problem, "see the guide to replay") from None
        except (ValueError, RecursionError) as error:
            at = re.search(r" \(at line (\d+), column (\d+)\)", str(error))
            line, column = (int(at[1]), int(at[2])) if at else (len(self._lines), 1)
            problem = f"invalid TOML: {str(error).partition(' (at ')[0]}"
            raise error_at(self._file, line, column, problem, "correct the syntax") from None

    def error(self, path: str, problem: str, hint: str) -> BadReplayInput:
        """Return an error located at the longest part of `path` that the text spells out."""
        best, place, table, counts = "", (1, 1), "", dict[str, int]()
        for number, text in enumerate(self._lines, 1):
            if found := re.match(r"\s*(\[\[?)\s*([\w.-]+)\s*\]", text):
                head, dot, rest = found[2].partition(".")
                if found[1] == "[[" and not dot:
                    counts[head] = counts.get(head, -1) + 1
                name = table = f"{head}[{counts[head]}]{dot}{rest}" if head in counts else found[2]
            elif found := re.match(r"(\s*)([\w.-]+)\s*=", text):
                name = f"{table}.{found[2]}".lstrip(".")
            else:
                continue
            if len(name) > len(best) and re.match(rf"{re.escape(name)}($|[.\[])", path):
                inline = re.search(rf"(?<![\w-]){re.escape(path.rpartition('.')[2].partition('[')[0])}\s*=", text)
                best, place = name, (number, (inline.start() if inline else found.start(2)) + 1)
        return error_at(self._file, *place, problem, hint)

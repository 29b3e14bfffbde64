"""Write the scale benchmark's tables and charts into ``docs/benchmarks.md`` and ``docs/guides/sizing.md``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.scale.phases import Phase
from benchmarks.scale.rates import describe_rates, rate_plot
from benchmarks.scale.report import summarize
from benchmarks.spread import Spread
from chaos.report.pages.plot import Axis, Plot, Series, image
from testbed.doc_tables import rewrite_table

SIZING: Final = "guides/sizing.md"
CHARTS: Final = "charts"

_CPU: Final = {"Leader CPU": "{leader_cpu_percent:.1f}%", "Follower CPU": "{follower_cpu_percent:.1f}%"}
_MEMORY: Final = {"Memory": "{memory_mib:,} MiB"}
_PER_PLACEMENT: Final = {"CPU per placement": "{cpu_ms_per_placement:.2f} ms"}
_HARM: Final = {"Elections": "{new_terms}", "Lapsed leases": "{lapsed_leases:,}"}
_WORDS: Final = ("{state}", "{title}", "{outcome}")
_LOADS: Final = {"offered": "empty", "filled offered": "filled"}
_MIXED: Final = {
    "mixed": "empty",
    "filled mixed": "filled",
    "churn": "empty, jobs end",
    "filled churn": "filled, jobs end",
}
_LATENCY: Final = {
    "Cluster": "{state}",
    "Offered": "{offered_per_s:,.0f}/s",
    **{f"P{n}": f"{{p{n}_ms:,.0f}} ms" for n in (50, 95, 99)},
    "Not placed": "{unplaced:,}",
    **_PER_PLACEMENT,
}
_RESTART: Final = {
    "Allocations": "{allocations:,}",
    "Caught up after": "{caught_up_s:.1f} s",
    "All leases renewed after": "{all_renewed_s:.1f} s",
    **_HARM,
}
_SUMMARIES: Final = {
    "hold": "{seconds:.0f} s with a leader kill and a node kill|All leases were renewed {all_renewed_s:g} s after the "
    "leader died. The node was declared lost after {declared_lost_s:.0f} s. Healthy nodes lost: {nodes_lost}. "
    "Mass-loss pauses: {loss_pauses}.",
    "kill": "Leader killed|The next placement took {first_placement_ms:,} ms. "
    "All leases were renewed after {all_renewed_s:g} s.",
    "rolling": "Rolling restart|All replicas were restarted in {seconds:.0f} s.",
    "overload": "Overload|{offered_per_s:,} placements/s offered, {sustainable_per_s:,} sustainable. Of "
    "{submitted_jobs:,} jobs, {overloaded:,} got `overloaded` and {acknowledged_jobs:,} were acknowledged. "
    "Of those, {missing_jobs:,} were lost and {unplaced_jobs:,} not placed.",
    "big-job submit": "Large job submitted|{copies:,} allocations running after {seconds:.0f} s.",
    "big-job update": "Large job updated|{copies:,} allocations replaced in {seconds:.0f} s.",
    "big-job stop": "Large job stopped|{copies:,} allocations stopped in {seconds:.0f} s.",
    "burst": "Burst|{placements:,} allocations submitted at once were placed in {all_placed_s:.1f} s.",
    "freed": "Full cluster freed|{placements:,} pending allocations were placed in {all_placed_s:.1f} s.",
}
"""By phase: a title and a sentence, separated by a bar."""


def write_docs(document: Path, result: Mapping[str, Any]) -> None:
    """Rewrite the generated parts of `document`, of the sizing guide and the charts next to it.

    Raises:
        UsageError: A document lacks its markers.
    """
    phases, directory = _by_size(summarize(result["phases"])), document.parent / CHARTS
    loads, conditions = _select(phases, _LOADS), _conditions(result)
    rates = "\n".join(f"- {sentence}" for sentence in describe_rates(result["phases"]))
    sections = {
        "conditions": conditions,
        "latency": _chart(directory / "latency.svg", _latency_plot(phases)) + _table(loads, _LATENCY),
        "mixed": _table(_select(phases, _MIXED), _LATENCY | {"Sent": "{sent_mb_per_s:.1f} MB/s"}),
        "rates": _chart(directory / "rates.svg", rate_plot(result["phases"])) + (rates or "Not measured."),
        "cpu": _chart(directory / "cpu.svg", _cpu_plot(phases)) or "Not measured.",
        "stress": _stress(phases),
        "restart": _table(_select(phases, {"restart": ""}), _RESTART),
    }
    for name, text in sections.items():
        rewrite_table(document, f"bench scale {name}", text)

    idle = {"Allocations": "{allocations:,}", "Lease": "{lease_s:g} s"} | _CPU | _MEMORY
    loaded = {"Cluster": "{state}", "Offered": "{offered_per_s:,.0f}/s"} | _CPU | _MEMORY
    sections = {
        "conditions": conditions,
        "idle": _table(_select(phases, {"idle": "empty", "filled idle": "filled"}), idle),
        "load": _table(loads, loaded | {"Longest GC pause": "{gc_ms} ms"}),
    }
    for name, text in sections.items():
        rewrite_table(document.parent / SIZING, f"bench scale {name}", text)


def _by_size(phases: Sequence[Phase]) -> list[Phase]:
    return sorted(phases, key=lambda phase: [phase.get(key, 0) for key in ("nodes", "replicas", "filled", "rate")])


def _select(phases: Sequence[Phase], states: Mapping[str, str]) -> list[Phase]:
    """Return the phases whose name is in `states`, each with its value there as ``state``."""
    return [phase | {"state": states[phase["phase"]]} for phase in phases if phase["phase"] in states]


def _latency_plot(phases: Sequence[Phase]) -> Plot:
    series = [
        *_series(phases, "P50", "offered", "p50_ms", "c0"),
        *_series(phases, "P99", "offered", "p99_ms", "c1"),
        *_series(phases, "P99, filled", "filled offered", "p99_ms", "c2"),
    ]
    return Plot("Submission to committed placement", _nodes_axis(phases), Axis("ms", log=True), series)


def _cpu_plot(phases: Sequence[Phase]) -> Plot:
    series = [
        *_series(phases, "leader, under load", "offered", "leader_cpu_percent", "c0"),
        *_series(phases, "follower, under load", "offered", "follower_cpu_percent", "c1"),
        *_series(phases, "leader, idle", "idle", "leader_cpu_percent", "c2"),
        *_series(phases, "follower, idle", "idle", "follower_cpu_percent", "c3"),
    ]
    return Plot("CPU per replica", _nodes_axis(phases), Axis("% of one core"), series)


def _nodes_axis(phases: Sequence[Phase]) -> Axis:
    sizes = sorted({phase["nodes"] for phase in phases if phase["phase"] in ("idle", *_LOADS)}) or [1]
    return Axis("nodes", log=True, low=sizes[0] / 1.3, high=sizes[-1] * 1.3, ticks=[(n, f"{n:,}") for n in sizes])


def _series(phases: Sequence[Phase], label: str, name: str, figure: str, colour: str) -> list[Series]:
    """Return a line through the medians of a figure, and a vertical line for each range, at the highest rate."""
    measured = [phase for phase in phases if phase["phase"] == name and figure in phase]
    rate = max((phase.get("rate", 0) for phase in measured), default=0)
    points = [(phase["nodes"], phase[figure]) for phase in measured if phase.get("rate", 0) == rate]
    ranges = [Series("", [(nodes, spread.low), (nodes, spread.high)], "line", colour) for nodes, spread in points]
    return [Series(label, [(nodes, float(spread)) for nodes, spread in points], "line-dots", colour), *ranges]


def _chart(file: Path, plot: Plot) -> str:
    """Write the plot and return the Markdown that shows it, unless nothing in it was measured."""
    if not any(series.points for series in plot.series):
        return ""
    file.parent.mkdir(exist_ok=True)
    file.write_text(image(plot), encoding="utf-8")
    return f"![{plot.title}]({CHARTS}/{file.name})\n\n"


def _table(phases: Sequence[Phase], columns: Mapping[str, str]) -> str:
    """Format one row per summarized phase. `columns` maps headings to format strings."""
    if not phases:
        return "Not measured."
    columns = {"Nodes": "{nodes:,}", **columns, "Runs": "{runs}"}
    rows = [list(columns), ["---" if form in _WORDS else "---:" for form in columns.values()]]
    rows += [[_filled(form, phase) for form in columns.values()] for phase in phases]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _filled(form: str, phase: Phase) -> str:
    try:
        return form.format(**phase)
    except KeyError:
        return ""


def _stress(phases: Sequence[Phase]) -> str:
    """Summarize each run at its largest size, and every phase that failed."""
    largest = {phase["phase"]: phase for phase in phases}
    shown = [largest[name] for name in _SUMMARIES if name in largest]
    shown += [phase for phase in phases if phase["problems"] and phase not in shown]
    rows = []
    for phase in shown:
        title, _, summary = _SUMMARIES.get(phase["phase"], "").partition("|")
        failures = [f"**Failed:** {problem.splitlines()[0]}." for problem in dict.fromkeys(phase["problems"])]
        outcome = " ".join([_filled(summary, phase), *failures]).strip()
        rows.append(phase | {"title": _filled(title, phase) or phase["phase"], "outcome": outcome})
    return _table(rows, {"Run": "{title}", "Result": "{outcome}"} | _HARM)


def _conditions(result: Mapping[str, Any]) -> str:
    at, phases = result["environment"], [phase for phase in result["phases"] if "others_share" in phase]
    seconds = sum(phase["seconds"] for phase in phases) or 1
    others = sum(phase["seconds"] * phase["others_share"] for phase in phases) / seconds
    loops_ms = [phase["python_loop_ms"] for phase in result["phases"] if "python_loop_ms" in phase]
    speed = f"\n`sum(n * n for n in range(10**6))` took {Spread(loops_ms):.0f} ms of CPU time." if loops_ms else ""
    return (
        f"Replicas, simulated nodes and load shared {at['cpus']} CPUs ({at['cpu']}, Python {at['python']}).\n"
        f"Other processes used {others:.0%} of the machine. Figures are medians, with their range in brackets or as a\n"
        f"vertical line. A row with 1 under *Runs* is a single run.{speed}"
    )

"""Print, save and compare the results of the scale benchmark."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from benchmarks.machine import machine
from benchmarks.scale.phases import Phase
from benchmarks.spread import Spread
from skerry.errors import UsageError

REASONS_SHOWN: Final = 6
COMPARED: Final = (
    "leader_cpu_percent", "follower_cpu_percent", "replicas_cpu_percent", "cpu_ms_per_placement",
    "busiest_cpu_ms_per_placement", "memory_mib", "stall_cpu_ms", "gc_ms",
    "placements_per_s", "p50_ms", "p95_ms", "p99_ms", "all_placed_s", "first_placement_ms", "all_renewed_s",
    "caught_up_s", "declared_lost_s", "new_terms", "lapsed_leases", "nodes_lost",
    "log_entries_per_placement", "consensus_rounds_per_placement", "socket_writes_per_placement",
    "task_switches_per_placement", "acknowledged_p50_ms", "queue_mean_ms", "plan_mean_ms", "commit_mean_ms",
    "assigned_p50_ms", "assigned_p99_ms", "sent_mb_per_s", "python_loop_ms",
)  # fmt: skip
_KEY: Final = ("phase", "nodes", "replicas", "filled", "rate")
"""Phases that agree in these are repeats of one measurement."""
_COMMON: Final = (
    "{phase}, {nodes:,} nodes, {replicas} replicas: {seconds:g} s\n"
    "  CPU, % of a core: {cpu}, simulator {simulator_cpu_percent:g}; others use {others_share:.0%} of the machine\n"
    "  worst replica: {memory_mib} MiB, stall {stall_ms} ms ({stall_cpu_ms} ms of CPU), GC pause {gc_ms} ms\n"
    "  new terms {new_terms}, lapsed leases {lapsed_leases}, nodes lost {nodes_lost}, mass-loss pauses {loss_pauses}; "
    "{leased:,} leases of {lease_s:g} s, {allocations:,} allocations"
)
_IMPLIED: Final = (
    "cpu_percent",
    "leader",
    "leader_cpu_percent",
    "follower_cpu_percent",
    "session_ends",
    "elections",
    "problems",
)


class _SavedPhase(Struct):
    phase: str
    nodes: int
    replicas: int
    problems: list[str]


class _Saved(Struct):
    v: Literal[1]
    environment: dict[str, Any]
    phases: list[_SavedPhase]


def describe(phase: Phase) -> str:
    """Format a phase as a few lines for the terminal."""
    if "session_ends" not in phase:  # the cluster failed before it could be measured
        lines = [f"{phase['phase']}, {phase['nodes']:,} nodes"]
    else:
        roles = {phase["leader"]: " (first leader)" if phase["new_terms"] else " (leader)"}
        cpu = (f"{name}{roles.get(name, '')} {used:g}" for name, used in phase["cpu_percent"].items())
        lines = [_COMMON.format(cpu=", ".join(cpu), **phase)]
        own = {name: value for name, value in phase.items() if name not in _IMPLIED and "{" + name not in _COMMON}
        if shown := [
            f"{name} {value}" for name, value in own.items() if value or name not in ("errors", "event_gaps", "filled")
        ]:
            lines.append("  " + ", ".join(shown))
        lines += [f"  {election}" for election in phase.get("elections", ())]
        lines += [f"  {count:,} sessions {why}" for why, count in list(phase["session_ends"].items())[:REASONS_SHOWN]]
    return "\n".join([*lines, *(f"  FAILED: {problem}" for problem in phase["problems"])])


def load(path: Path) -> dict[str, Any]:
    """Read a saved result. Raises UsageError if the file is not one."""
    try:
        data = path.read_bytes()
        msgspec.json.decode(data, type=_Saved)
    except (OSError, msgspec.DecodeError) as error:
        hint = "write one with `python -m benchmarks scale --save FILE`"
        raise UsageError(f"{path} is not a result of the scale benchmark: {error}", hint=hint) from None
    return dict(msgspec.json.decode(data))


def save(path: Path, phases: Sequence[Phase]) -> None:
    """Add phases to the result in `path`."""
    before = load(path)["phases"] if path.exists() else []
    result = {"v": 1, "environment": machine(), "phases": [*before, *phases]}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")


def summarize(phases: Sequence[Phase]) -> list[Phase]:
    """Merge the repeats of each phase: figures become a `Spread`, lists are joined, and `runs` is their number."""
    groups: dict[tuple[Any, ...], list[Phase]] = {}
    for phase in phases:
        groups.setdefault(_key(phase), []).append(phase)
    summaries = []
    for repeats in groups.values():
        summary = {name: value for phase in repeats for name, value in phase.items()}
        for name, last in summary.items():
            values = [phase[name] for phase in repeats if name in phase]
            if isinstance(last, list):
                summary[name] = [item for items in values for item in items]
            elif isinstance(last, int | float) and name not in _KEY:
                summary[name] = Spread(values)
        summaries.append(summary | {"runs": len(repeats)})
    return summaries


def compare(before: Sequence[Phase], after: Sequence[Phase]) -> list[dict[str, Any]]:
    """Return a row for each figure that both results have, with the ratio of the medians: after / before.

    The ratio is None if the earlier figure is 0. Figures that are 0 in both results are left out.
    """
    earlier, rows = {_key(phase): phase for phase in summarize(before)}, []
    for phase in summarize(after):
        other = earlier.get(_key(phase), {})
        for figure in COMPARED:
            old, new = other.get(figure), phase.get(figure)
            if old is not None and new is not None and (old or new):
                row = {name: phase.get(name, False) for name in _KEY} | {"rate": phase.get("rate", "")}
                row |= {"figure": figure, "before": old, "after": new}
                ratio = round(new / old, 2) if old else None
                rows.append(row | {"ratio": ratio, "runs": f"{other['runs']} and {phase['runs']}"})
    return rows


def _key(phase: Phase) -> tuple[Any, ...]:
    return tuple(phase.get(name, False) for name in _KEY)

"""Convert the events of older trace formats as they are read, so that all other code knows only the current one.

A conversion renames or marks what a trace has. It never invents an event. `chaos.checkers.needs` lists the rules that
need evidence which an older format lacks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from chaos.errors import TraceUnreadable
from chaos.trace.events import Event, Incarnation, Trace
from cluster.serialization.stored import too_new
from cluster.trace_codes import TRACE_VERSION, TRACE_VERSION_MIN

_RENAMED_IN_3: Final = {"clock-fault": "applied-fault", "clock-heal": "applied-heal"}


def check_version(file: Path, version: object) -> None:
    """Raise FormatTooNew or TraceUnreadable unless this version reads the format that a `meta` event names."""
    if type(version) is int and version > TRACE_VERSION:
        raise too_new(file, version, TRACE_VERSION, label="trace format")
    if type(version) is not int or version < TRACE_VERSION_MIN:
        raise TraceUnreadable(
            f"{file} has trace format {version!r}; the oldest that Skerry reads is format {TRACE_VERSION_MIN}",
            hint="use the version that recorded it; for new runs, remove this file from the cluster's trace",
        )


def version_of(meta: Event) -> int:
    """Return the format in which a process recorded its events."""
    return meta.number("version") if meta.has("version") else TRACE_VERSION


def recording_metas(trace: Trace) -> list[Event]:
    """Return the `meta` events of the processes that ran during the trace, and not only in its compacted past.

    A cluster keeps its trace files across an upgrade. Their format must not limit the checks of every later run.
    """
    metas = trace.kind("meta")
    if not trace.is_compacted:
        return metas
    active = {(event.n, event.inc) for event in trace if not event.is_past}
    return [meta for meta in metas if (meta.n, meta.inc) in active]


def upgrade_events(events: Sequence[Event]) -> None:
    """Convert a trace's events in place. Each `meta` event keeps the number of the format that was recorded."""
    metas = sorted((event for event in events if event.k == "meta"), key=lambda meta: meta.hlc)
    if all(version_of(meta) == TRACE_VERSION for meta in metas):
        return
    by_process: dict[Incarnation, list[Event]] = {}
    for event in events:
        by_process.setdefault((event.n, event.inc), []).append(event)
    versions = {(meta.n, meta.inc): version_of(meta) for meta in metas}
    # Of a node's processes that began before a run, the run's trace has the `meta` event of only the last one.
    node_versions = {meta.n: version_of(meta) for meta in metas}
    for (node, inc), own in by_process.items():
        recorded = versions.get((node, inc)) or node_versions.get(node, TRACE_VERSION)
        for version, convert in _CONVERSIONS.items():
            if recorded < version:
                convert(sorted(own, key=lambda event: event.i))


def _to_format_3(events: Sequence[Event]) -> None:
    """Rename the clock faults, and mark the `run` events that do not show when a workload really ran."""
    watched: set[tuple[str, int]] = set()
    for event in events:
        event.k = _RENAMED_IN_3.get(event.k, event.k)
        if event.k != "run":
            continue
        attempt, do = (event.text("allocation"), event.number("epoch")), event.get("do")
        if do == "adopt" and not event.has("on_disconnect"):  # only a sandboxer's events have that field
            event.raw.update(by_agent=True)
        elif do in ("start", "adopt"):
            watched.add(attempt)
        elif do == "exit" and attempt not in watched:
            event.raw.update(found_dead=True)  # this sandboxer did not see it run, so the time is only an upper bound


_CONVERSIONS: Final[dict[int, Callable[[Sequence[Event]], None]]] = {3: _to_format_3}
"""By the format that each produces, in order. Each gets the events of one process. Additions need no conversion."""

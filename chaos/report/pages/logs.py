"""Follow each replica's log through a trace: its last index, its commit index and the terms of its entries."""

from __future__ import annotations

from msgspec import Struct

from chaos.report.pages.timeline import Timeline
from chaos.trace.events import Event
from chaos.trace.raft_state import SNAPSHOT_INSTALL

TERMS_MAX = 16
"""How many of a log's latest terms are kept."""

Terms = tuple[tuple[int, int], ...]
"""The (first index, term) of each run of entries, in order. Term 0 means that the trace does not show it."""


class LogState(Struct, frozen=True):
    """A replica's durable log from `since` (microseconds on the axis) until its next state."""

    since: int = 0
    last: int = 0
    commit: int = 0
    terms: Terms = ()


def log_states(timeline: Timeline) -> dict[str, list[LogState]]:
    """Return the states of every replica's log, in order."""
    found = {name: [LogState()] for name in timeline.trace.voters}
    origins: dict[int, Terms] = {}
    for event in timeline.trace.kind("append", "commit", "store", "disk"):
        if event.n not in found or (event.k == "disk" and event.text("op") != SNAPSHOT_INSTALL):
            continue
        before, index = found[event.n][-1], max(0, event.number("index"))
        last, commit, terms = before.last, before.commit, before.terms
        if event.k == "append":
            last, terms = index, _appended(terms, event, origins)
        elif event.k == "commit":
            commit = index
        elif event.k == "store":  # a restart: the commit index is not durable
            last, commit, terms = index, 0, terms if index else ()
        elif index > last:  # an installed snapshot replaces the log
            last, commit, terms = index, index, ()
        found[event.n].append(LogState(max(before.since, timeline.us(event)), last, commit, terms))
    return found


def _appended(terms: Terms, event: Event, origins: dict[int, Terms]) -> Terms:
    """Return the terms after an append.

    The event gives the term of its last entry only. The others are taken from `origins`, which holds for each term the
    first log that contained it.
    """
    first, term = event.number("first"), max(0, event.number("last_term"))
    kept = tuple(run for run in terms if run[0] < first)
    if kept and kept[-1][1] == term:
        return kept
    origin = origins.setdefault(term, (*kept, (first, term))[-TERMS_MAX:])
    at_first = next((run_term for start, run_term in reversed(origin) if start <= first), 0)
    added = [run for run in origin if first < run[0] <= event.number("index")]
    if not kept or kept[-1][1] != at_first:
        added.insert(0, (first, at_first))
    return (*kept, *added)[-TERMS_MAX:]

"""The checker for the reservation that keeps a large job from starving."""

from __future__ import annotations

from typing import NamedTuple

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.checkers.scheduler.policies import priority_of
from chaos.trace.events import Event, Trace
from scheduler.model.types import ALL_POOLS

_OF_JOB = ("job", "roll", "preempt", "autoscale", "quarantine", "hold-released", "place")
"""The kinds of change that may end the reservation of their job."""
_OF_CLUSTER = ("node", "rebalance")
"""The kinds of change that may end any reservation."""


class _Rank(NamedTuple):
    """A job's place in the queue for reservations. The lowest rank goes first."""

    negated_priority: int
    created_index: int


def no_starvation(trace: Trace) -> Finding:
    """Check that a waiting job does not lose its reservation to a later job of equal or lower priority.

    A reservation is followed until something happens that may end it, such as a placement of its job, a change of a
    node, or the finding that it cannot be met.
    """
    verdict = Verdict("no-starvation")
    clock_steps_back = [note.number("step_index") for note in trace.kind("note") if note.number("step_ms") < 0]
    for _, events in applied_from_start(trace, "reserve", *_OF_JOB, *_OF_CLUSTER):
        ranks: dict[str, _Rank] = {}  # by job
        held: dict[str, Event] = {}  # by job, the reservation that it certainly still has
        for event in events:
            if event.k in _OF_CLUSTER:
                held.clear()
                continue
            job, index = event.text("job"), event.number("index")
            if event.k == "job":
                _update_rank(ranks, event)
            if event.k != "reserve":
                held.pop(job, None)
                continue

            # A pool has one reservation, so this one replaces it. A `reserve` event without a job only ends it.
            displaced = [holder for holder, earlier in held.items() if _share_a_pool(earlier, event)]
            for holder in displaced:
                earlier = held.pop(holder)
                is_overtaken = not job or (job in ranks and ranks[job] > ranks[holder])
                # The scheduler compares waiting times, which need not follow the log's order if the clock went back.
                if is_overtaken and not any(earlier.number("index") < step <= index for step in clock_steps_back):
                    text = f"{holder} lost its reservation to {job or 'no job'} while waiting"
                    verdict.violated(text, earlier, event)
            if job in ranks and not event.is_past:  # compaction may have dropped the end of a past reservation
                held[job] = event
                verdict.checked += 1
    return verdict.finding("no nodes were reserved")


def _update_rank(ranks: dict[str, _Rank], event: Event) -> None:
    """Apply a `job` event. A job gets a rank, and so is checked, only if the trace shows its creation."""
    job = event.text("job")
    if event.text("do") == "collect" or event.has("available"):
        ranks.pop(job, None)  # a merge may replace the attempts of an available job
    elif job in ranks or event.number("version") == 1:
        created_index = ranks[job].created_index if job in ranks else event.number("index")
        ranks[job] = _Rank(negated_priority=-priority_of(event), created_index=created_index)


def _share_a_pool(first: Event, second: Event) -> bool:
    pools = {first.text("pool") or ALL_POOLS, second.text("pool") or ALL_POOLS}
    return len(pools) == 1 or ALL_POOLS in pools

"""The checker for the reservation that keeps a large job from starving."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.checkers.scheduler.policies import priority_of
from chaos.trace.events import Event, Trace
from scheduler.model.types import ALL_POOLS

_OF_JOB = ("job", "roll", "preempt", "autoscale", "quarantine", "hold-released", "place")
_OF_CLUSTER = ("node", "rebalance")


def no_starvation(trace: Trace) -> Finding:
    """Check that a waiting job does not lose its reservation to a later job of equal or lower priority.

    A reservation is followed until something happens that may end it, such as a placement of its job, a change of a
    node, or the finding that it cannot be met.
    """
    verdict = Verdict("no-starvation")
    steps_back = [note.number("step_index") for note in trace.kind("note") if note.number("step_ms") < 0]
    for _, events in applied_from_start(trace, "reserve", *_OF_JOB, *_OF_CLUSTER):
        ranks: dict[str, tuple[int, int]] = {}  # by job, (negated priority, index of its creation)
        held: dict[str, Event] = {}  # by job
        for event in events:
            if event.k in _OF_CLUSTER:
                held.clear()
                continue
            job, index = event.text("job"), event.number("index")
            if event.k == "job" and (event.text("do") == "collect" or event.has("available")):
                ranks.pop(job, None)  # a merge may replace the attempts of an available job
            elif event.k == "job" and (job in ranks or event.number("version") == 1):
                _, created = ranks.get(job, (0, index))
                ranks[job] = -priority_of(event), created
            if event.k != "reserve":
                held.pop(job, None)
                continue
            for holder in [holder for holder, earlier in held.items() if _share_a_pool(earlier, event)]:
                earlier = held.pop(holder)
                is_overtaken = not job or (job in ranks and ranks[job] > ranks[holder])
                if is_overtaken and not any(earlier.number("index") < step <= index for step in steps_back):
                    text = f"{holder} lost its reservation to {job or 'no job'} while waiting"
                    verdict.violated(text, earlier, event)
            if job in ranks and not event.is_past:  # compaction may have dropped its end
                held[job] = event
                verdict.checked += 1
    return verdict.finding("no nodes were reserved")


def _share_a_pool(first: Event, second: Event) -> bool:
    pools = {first.text("pool") or ALL_POOLS, second.text("pool") or ALL_POOLS}
    return len(pools) == 1 or ALL_POOLS in pools

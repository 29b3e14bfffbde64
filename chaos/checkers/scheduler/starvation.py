"""The checker for the reservation that keeps a large job from starving."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.checkers.scheduler.policies import priority_of
from chaos.trace.events import Event, Trace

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
        held: Event | None = None
        for event in events:
            if event.k in _OF_CLUSTER:
                held = None
                continue
            job, index = event.text("job"), event.number("index")
            if event.k == "job" and (event.text("do") == "collect" or event.has("available")):
                ranks.pop(job, None)  # a merge may replace the attempts of an available job
            elif event.k == "job" and (job in ranks or event.number("version") == 1):
                _, created = ranks.get(job, (0, index))
                ranks[job] = -priority_of(event), created
            if event.k == "reserve":
                if held is not None and not any(held.number("index") < step <= index for step in steps_back):
                    holder = held.text("job")
                    if not job or (job in ranks and ranks[job] > ranks[holder]):
                        verdict.violated(
                            f"{holder} lost its reservation to {job or 'no job'} while waiting", held, event
                        )
                held = event if job in ranks and not event.is_past else None  # compaction may have dropped its end
                verdict.checked += held is not None
            elif held is not None and job == held.text("job"):
                held = None
    return verdict.finding("no nodes were reserved")

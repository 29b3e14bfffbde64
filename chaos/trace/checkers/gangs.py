from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.placements import applied_from_start
from chaos.trace.events import Event, Trace


def gang_atomicity(trace: Trace) -> Finding:
    """Check that no committed plan leaves a gang partly placed.

    A member that exited may be replaced alone. Members stopped by a requeue must return together, except those whose
    node was lost in the meantime.
    """
    verdict = Verdict("gang-atomicity")
    for incarnation, events in applied_from_start(trace, "job", "place", "preempt", "node"):
        submissions: dict[str, Event] = {}
        placed: dict[str, set[str]] = {}
        bound: dict[str, Event] = {}
        touched: dict[str, Event] = {}
        """Gangs with a placement at the current index."""
        for event in events:
            if touched and event.number("index") > next(iter(touched.values())).number("index"):
                for job, last in touched.items():
                    verdict.checked += 1
                    if len(placed[job]) < submissions[job].number("together"):
                        verdict.violated(
                            f"{len(placed[job])} of {submissions[job].number('together')} of the gang {job} were placed at "
                            f"index {last.number('index')} (as applied by {incarnation[0]})",
                            submissions[job],
                            last,
                        )
                touched.clear()
            job = event.text("job")
            if event.k == "job":
                if event.f.get("do") == "collect":
                    placed.pop(job, None)
                if event.number("together") > 0:
                    submissions[job] = event
                else:
                    submissions.pop(job, None)
            elif event.f.get("gang") == "requeue":
                placed.get(job, set()).difference_update(event.sequence("victims"))
            elif event.f.get("do") == "lost":
                for allocation, bind in bound.items():
                    if bind.text("node") == event.text("node"):
                        placed.get(bind.text("job"), set()).add(allocation)
            elif event.f.get("do") == "bind":
                bound[event.text("allocation")] = event
                placed.setdefault(job, set()).add(event.text("allocation"))
                if job in submissions:
                    touched[job] = event
    return verdict.finding("no gang was placed")

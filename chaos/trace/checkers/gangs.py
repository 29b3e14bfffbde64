from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.placements import longest_views
from chaos.trace.events import Event, Trace


def gangs_whole(trace: Trace) -> Finding:
    """Check that no committed plan leaves a gang partly placed.

    A member that exited may be replaced alone. Members stopped by a requeue must return together, except those whose
    node was lost in the meantime.
    """
    verdict = Verdict("gang-atomicity")
    for life, events in longest_views(trace, "job", "place", "preempt", "node"):
        wanted: dict[str, Event] = {}
        placed: dict[str, set[str]] = {}
        bound: dict[str, Event] = {}
        fresh: dict[str, Event] = {}
        """Gangs with a placement at the current index."""
        for event in events:
            if fresh and event.number("index") > next(iter(fresh.values())).number("index"):
                for job, last in fresh.items():
                    verdict.checked += 1
                    if len(placed[job]) < wanted[job].number("together"):
                        verdict.violated(
                            f"{len(placed[job])} of {wanted[job].number('together')} of the gang {job} were placed at "
                            f"index {last.number('index')} (as applied by {life[0]})",
                            wanted[job],
                            last,
                        )
                fresh.clear()
            job = event.text("job")
            if event.k == "job":
                if event.f.get("do") == "collect":
                    placed.pop(job, None)
                if event.number("together") > 0:
                    wanted[job] = event
                else:
                    wanted.pop(job, None)
            elif event.f.get("gang") == "requeue":
                placed.get(job, set()).difference_update(event.many("victims"))
            elif event.f.get("do") == "lost":
                for allocation, bind in bound.items():
                    if bind.text("node") == event.text("node"):
                        placed.get(bind.text("job"), set()).add(allocation)
            elif event.f.get("do") == "bind":
                bound[event.text("allocation")] = event
                placed.setdefault(job, set()).add(event.text("allocation"))
                if job in wanted:
                    fresh[job] = event
    return verdict.finding("no gang was placed")

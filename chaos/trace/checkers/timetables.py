from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.placements import longest_views
from chaos.trace.events import Event, Trace


def runs_in_turn(trace: Trace) -> Finding:
    """Check that a cron job's scheduled times increase, unless its schedule is rewound.

    With `Forbid`, a run must not start while an attempt of an earlier run is live.
    """
    verdict = Verdict("concurrency-policy")
    for life, events in longest_views(trace, "job", "place", "roll"):
        begun: dict[str, Event] = {}
        rewound: set[str] = set()
        alone: dict[str, bool] = {}
        live: dict[str, dict[tuple[str, int], Event]] = {}
        for event in events:
            job, do = event.text("job"), event.f.get("do")
            if event.k == "place":
                mine, attempt = live.setdefault(job, {}), (event.text("allocation"), event.number("attempt"))
                if do == "bind":
                    mine[attempt] = event
                elif do == "release":
                    mine.pop(attempt, None)
            elif event.k == "job":
                if do == "collect":
                    begun.pop(job, None)
                elif do == "submit":
                    alone[job] = event.f.get("overlap") == "Forbid"
            elif event.f.get("phase") == "schedule-rewound":
                rewound.add(job)
            elif event.f.get("phase") == "run":
                verdict.checked += 1
                before, seen = begun.get(job), f"at index {event.number('index')} (as applied by {life[0]})"
                if before is not None and job not in rewound and before.number("due_ms") >= event.number("due_ms"):
                    verdict.violated(f"{job} ran twice for one scheduled time {seen}", before, event)
                if alone.get(job) and (others := live.get(job)):
                    verdict.violated(f"{job} started a run {seen} while one was active", event, *others.values())
                begun[job] = event
                rewound.discard(job)
    return verdict.finding("no cron job ran")

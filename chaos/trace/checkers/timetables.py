from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.placements import applied_from_start
from chaos.trace.checkers.runs import OUT_OF_SERVICE
from chaos.trace.events import Event, Trace
from chaos.trace.runs import attempts


def concurrency_policy(trace: Trace) -> Finding:
    """Check that a cron job's scheduled times increase, unless its schedule is rewound.

    With `Forbid`, a run must not start while an attempt of an earlier run is live.
    Attempts on lost nodes do not count, except `on_disconnect: keep` ones whose node is not marked out of service.
    """
    verdict = Verdict("concurrency-policy")
    kept = {(each.allocation, each.epoch) for found in attempts(trace).values() for each in found if each.keeps}
    for incarnation, events in applied_from_start(trace, "job", "place", "roll", "node"):
        lost = _LostNodes(kept)
        last_run: dict[str, Event] = {}
        rewound: set[str] = set()
        forbids_overlap: dict[str, bool] = {}
        live: dict[str, dict[tuple[str, int], Event]] = {}
        for event in events:
            job, do = event.text("job"), event.f.get("do")
            if event.k == "place":
                job_attempts, attempt = live.setdefault(job, {}), (event.text("allocation"), event.number("attempt"))
                if do == "bind":
                    job_attempts[attempt] = event
                elif do == "release":
                    job_attempts.pop(attempt, None)
            elif event.k == "node":
                lost.take(event)
            elif event.k == "job":
                if do == "collect":
                    last_run.pop(job, None)
                elif do == "submit":
                    forbids_overlap[job] = event.f.get("overlap") == "Forbid"
            elif event.f.get("phase") == "schedule-rewound":
                rewound.add(job)
            elif event.f.get("phase") == "run":
                verdict.checked += 1
                before, seen = last_run.get(job), f"at index {event.number('index')} (as applied by {incarnation[0]})"
                if before is not None and job not in rewound and before.number("due_ms") >= event.number("due_ms"):
                    verdict.violated(f"{job} ran twice for one scheduled time {seen}", before, event)
                if forbids_overlap.get(job) and (others := list(filter(lost.blocks, live.get(job, {}).values()))):
                    verdict.violated(f"{job} started a run {seen} while one was active", event, *others)
                last_run[job] = event
                rewound.discard(job)
    return verdict.finding("no cron job ran")


class _LostNodes:
    """Track lost nodes, given the (allocation, epoch) of all `on_disconnect: keep` attempts."""

    def __init__(self, kept: set[tuple[str, int]]) -> None:
        self._kept = kept
        self._lost: set[str] = set()
        self._out_of_service: set[str] = set()

    def take(self, event: Event) -> None:
        """Apply a node change."""
        node = event.text("node")
        if event.f.get("do") == "lost":
            self._lost.add(node)
        elif event.f.get("do") == "register":
            self._lost.discard(node)
        elif any(str(taint).startswith(OUT_OF_SERVICE) for taint in event.sequence("taints")):
            self._out_of_service.add(node)

    def blocks(self, bind: Event) -> bool:
        """Return whether a live attempt must prevent the next run."""
        node, kept = bind.text("node"), (bind.text("allocation"), bind.number("epoch")) in self._kept
        return node not in self._lost or (kept and node not in self._out_of_service)

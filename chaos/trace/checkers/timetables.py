from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.placements import longest_views
from chaos.trace.checkers.runs import OUT_OF_SERVICE
from chaos.trace.events import Event, Trace
from chaos.trace.runs import attempts


def runs_in_turn(trace: Trace) -> Finding:
    """Check that a cron job's scheduled times increase, unless its schedule is rewound.

    With `Forbid`, a run must not start while an attempt of an earlier run is live.
    Attempts on lost nodes do not count, except `on_disconnect: keep` ones whose node is not marked out of service.
    """
    verdict = Verdict("concurrency-policy")
    kept = {(each.allocation, each.epoch) for found in attempts(trace).values() for each in found if each.keeps}
    for life, events in longest_views(trace, "job", "place", "roll", "node"):
        lost = _LostNodes(kept)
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
            elif event.k == "node":
                lost.take(event)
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
                if alone.get(job) and (others := list(filter(lost.blocks, live.get(job, {}).values()))):
                    verdict.violated(f"{job} started a run {seen} while one was active", event, *others)
                begun[job] = event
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
        elif any(str(taint).startswith(OUT_OF_SERVICE) for taint in event.many("taints")):
            self._out_of_service.add(node)

    def blocks(self, bind: Event) -> bool:
        """Return whether a live attempt must prevent the next run."""
        node, kept = bind.text("node"), (bind.text("allocation"), bind.number("epoch")) in self._kept
        return node not in self._lost or (kept and node not in self._out_of_service)

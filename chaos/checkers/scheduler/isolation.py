"""The checker for the minimum isolation of namespaces."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.events import Event, Trace
from scheduler.model.containers.drivers import DRIVERS, ISOLATION_LEVELS, PROCESS, is_weaker


def minimum_isolation(trace: Trace) -> Finding:
    """Check that no live attempt ever has a driver that is weaker than its namespace's minimum isolation."""
    verdict = Verdict("minimum-isolation")
    for _, events in applied_from_start(trace, "place", "namespace"):
        settings: dict[str, Event] = {}
        live: dict[str, dict[tuple[str, int], Event]] = {}  # by namespace
        for event in events:
            if event.k == "namespace":
                settings[event.text("namespace")] = event
                for placement in live.get(event.text("namespace"), {}).values():
                    _check(verdict, event, placement)
                continue
            attempt = event.text("allocation"), event.number("epoch")
            namespace = attempt[0].partition("/")[0]
            if event.text("do") == "release":
                live.get(namespace, {}).pop(attempt, None)
            elif event.text("do") == "bind":
                live.setdefault(namespace, {})[attempt] = event
                if namespace in settings:
                    _check(verdict, settings[namespace], event)
    return verdict.finding("nothing ran in a namespace with a minimum isolation")


def _check(verdict: Verdict, setting: Event, placement: Event) -> None:
    minimum, driver = setting.text("minimum_isolation"), placement.text("driver") or PROCESS
    if minimum in ISOLATION_LEVELS and driver in DRIVERS:
        verdict.checked += 1
        if is_weaker(driver, minimum):
            why = f"{placement.text('allocation')} has the {driver} driver, but its namespace requires {minimum}"
            verdict.violated(why, setting, placement)

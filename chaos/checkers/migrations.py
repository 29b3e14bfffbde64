"""The checkers for live migrations and live drains. `at-most-one-process` checks that two copies never run at once."""

from __future__ import annotations

from chaos.checkers.agent_processes import attempt_of, lifecycle_actions
from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.events import Event, Trace
from chaos.trace.migrations import is_resumed, phases
from scheduler.model.migration import Phase


def resumed_by_decision(trace: Trace) -> Finding:
    """Check that a migration's destination runs only after the commit, and its paused source only after an abort."""
    verdict = Verdict("resumed-by-decision")
    by_kernel = trace.derive(lifecycle_actions)[0] == "began"
    for event in trace.kind("run"):
        if not is_resumed(event, by_kernel=by_kernel):
            continue
        allocation, epoch = attempt_of(event)
        involved = {
            number: events
            for number, events in trace.derive(phases).items()
            if (began := events.get(Phase.TRANSFERRING)) is not None and began.hlc <= event.hlc
            if began.text("allocation") == allocation and epoch in (number, began.number("source_epoch"))
        }
        if not involved or not (by_kernel or all(map(trace.is_complete, trace.voters))):
            verdict.unknown(f"the migration of {allocation} may be missing from the trace")
            continue
        verdict.checked += 1
        number = max(involved)
        needed = Phase.COMMITTED if epoch == number else Phase.ABORTING
        if (decision := involved[number].get(needed)) is None or decision.hlc > event.hlc:
            text = f"{event.n} resumed {allocation} (epoch {epoch}) before its migration was {needed}"
            verdict.violated(text, involved[number][Phase.TRANSFERRING], event)
    return verdict.finding("no workload was resumed")


def live_drain_keeps_memory(trace: Trace) -> Finding:
    """Check that a live drain drains its node only after its migrations have ended, and no live one has failed."""
    verdict = Verdict("live-drain-keeps-memory")
    for _, events in applied_from_start(trace, "live-drain", "migrate") if trace.kind("live-drain") else ():
        # By node with a live drain in progress, and then by ID: the latest event of each migration of that drain.
        migrations: dict[str, dict[int, Event]] = {}
        for event in events:
            do = event.text("do")
            if event.k == "migrate":
                source, number = event.text("source"), event.number("id")
                is_for_drain = do == Phase.RESERVED and event.text("why") == f"{source} is drained"
                if source in migrations and (is_for_drain or number in migrations[source]):
                    migrations[source][number] = event
            elif do == "began":
                migrations[event.text("node")] = {}
            elif do == "done":
                verdict.checked += 1
                for latest in migrations.pop(event.text("node"), {}).values():
                    phase = latest.text("do")
                    was_never_live = phase == Phase.FAILED and not latest.text("method")
                    if phase != Phase.SUCCEEDED and not was_never_live:
                        node, allocation = event.text("node"), latest.text("allocation")
                        verdict.violated(
                            f"{node} was drained while the migration of {allocation} was {phase}", latest, event
                        )
    return verdict.finding("no live drain was completed")

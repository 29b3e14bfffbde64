"""The checkers for live migrations and live drains. `at-most-one-process` checks that two copies never run at once."""

from __future__ import annotations

from chaos.checkers.agent_processes import AttemptId, attempt_of, lifecycle_actions
from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.events import Event, Trace
from chaos.trace.migrations import is_paused, is_resumed, phases
from cluster.trace_codes import NoteCode
from scheduler.model.migration import LIVE_DRAIN, RESTART, STOP_START, Phase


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
        # A migration's ID is the epoch of its destination. The attempt's latest migration decides.
        number = max(involved)
        needed = Phase.COMMITTED if epoch == number else Phase.ABORTING
        if (decision := involved[number].get(needed)) is None or decision.hlc > event.hlc:
            text = f"{event.n} resumed {allocation} (epoch {epoch}) before its migration was {needed}"
            verdict.violated(text, involved[number][Phase.TRANSFERRING], event)
    return verdict.finding("no workload was resumed")


def migration_outcome(trace: Trace) -> Finding:
    """Check that a migration ends once, and that the kernels confirm the outcome that the state reports.

    After a success the destination has run, with the source's memory if the migration was live, and the source goes
    away. After a failure the destination goes away. `no-unrequested-stop` checks that a failure spares the source.
    """
    verdict = Verdict("migration-outcome")
    history: dict[tuple[str, AttemptId], list[Event]] = {}
    for event in trace.kind("run"):
        if event.get("do") in ("began", "switched", "ended", "emptied"):
            history.setdefault((event.n, attempt_of(event)), []).append(event)
    # Only a run that has converged shows that something never happens.
    settled = next((event for event in trace.kind("note") if event.text("code") == NoteCode.SETTLED), None)
    for number, events in trace.derive(phases).items():
        outcomes = [events[phase] for phase in (Phase.SUCCEEDED, Phase.FAILED) if phase in events]
        latest = outcomes[0] if outcomes else list(events.values())[-1]
        allocation = latest.text("allocation")
        source = history.get((latest.text("source"), (allocation, latest.number("source_epoch"))), [])
        destination = history.get((latest.text("destination"), (allocation, number)), [])
        is_over = settled is not None and latest.hlc < settled.hlc
        if not source or not (outcomes or is_over):
            verdict.unknown(f"the kernel's events or the end of the migration of {allocation} are not in the trace")
            continue
        verdict.checked += 1
        if len(outcomes) != 1:
            problem = "both succeeded and failed" if outcomes else f"never left the phase {latest.text('do')}"
        else:
            problem = _false_success(latest, source, destination) if Phase.SUCCEEDED in events else ""
        if not problem and is_over:
            problem = _leftover(events, source, destination)
        if problem:
            verdict.violated(f"the migration of {allocation} {problem}", latest, *outcomes, *source, *destination)
    return verdict.finding("nothing was migrated")


def _false_success(success: Event, source: list[Event], destination: list[Event]) -> str:
    """Return why the kernel events of the two attempts contradict a success at the time it was recorded, or ""."""
    before = [event for event in destination if event.ms <= success.ms]
    if not before:
        return "succeeded before its destination had started"
    if success.text("method") in (RESTART, STOP_START):
        return ""
    resumed = next((event for event in before if is_resumed(event, by_kernel=True)), None)
    if resumed is None:
        # A simulated program may run to its end while it is paused.
        has_completed = any(event.get("do") == "ended" and event.get("code") == 0 for event in before)
        return "" if has_completed else "succeeded before its destination was resumed"
    switches = [event for event in source if event.get("do") == "switched"]
    if not switches or not is_paused(switches[-1]):
        return "succeeded as a live one, but its source was not left paused"
    saved, restored = switches[-1].number("counter"), resumed.number("counter")
    return "" if saved == restored else f"succeeded with the memory state {restored}, but the source had {saved}"


def _leftover(events: dict[str, Event], source: list[Event], destination: list[Event]) -> str:
    """Return which attempt should be gone at the end of a converged run but is not, or ""."""
    is_committed = Phase.COMMITTED in events or Phase.SUCCEEDED in events
    if is_committed and source[-1].get("do") != "emptied":
        return "was committed, but its source still runs"
    # A restart that times out after its commit has failed too, but its destination is the only copy.
    keeps_destination = Phase.SUCCEEDED in events or (is_committed and Phase.STOPPING in events)
    if not keeps_destination and destination and destination[-1].get("do") != "emptied":
        return "failed, but its destination still runs"
    return ""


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
                is_for_drain = do == Phase.RESERVED and event.get("requester") == LIVE_DRAIN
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

"""Checkers for why attempts end: the completions and the preemptions that the committed state records."""

from __future__ import annotations

from chaos.checkers.agent_processes import AttemptId, attempt_of
from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import committed_changes, has_complete_log
from chaos.checkers.scheduler.policies import priority_of
from chaos.trace.events import Event, Trace
from scheduler.model.types import AllocationState


def completion_accurate(trace: Trace) -> Finding:
    """Check that the state records an attempt as complete only if the kernel saw its process exit with code 0.

    `exit-status-accurate` follows an exit status as far as the sandboxer. This checker follows it into the log.
    """
    verdict = Verdict("completion-accurate")
    ended: dict[tuple[str, AttemptId], list[Event]] = {}
    with_kernel: set[str] = set()
    for event in trace.kind("run"):
        if event.get("do") in ("began", "ended"):
            with_kernel.add(event.n)
        if event.get("do") == "ended":
            ended.setdefault((event.n, attempt_of(event)), []).append(event)
    for release in committed_changes(trace, "place"):
        if release.get("do") != "release" or release.get("ended_as") != AllocationState.COMPLETE:
            continue
        node, (allocation, epoch) = release.text("node"), attempt_of(release)
        exits = ended.get((node, (allocation, epoch)), [])
        if node not in with_kernel or not (exits or trace.is_complete(node)):
            verdict.unknown(f"the trace may lack the kernel's events of {node}")
            continue
        verdict.checked += 1
        if not any(event.get("code") == 0 and event.ms <= release.ms for event in exits):
            text = f"{allocation} (epoch {epoch}) was recorded as complete, but had not exited with code 0 on {node}"
            verdict.violated(text, release, *exits)
    return verdict.finding("no attempt completed")


def preemption_by_priority(trace: Trace) -> Finding:
    """Check that a job preempts only allocations of a lower priority.

    A rollback restores an earlier priority without a submission, so any priority that a job has had may be in effect.
    """
    verdict = Verdict("preemption-by-priority")
    submissions: dict[str, list[Event]] = {}
    is_complete = has_complete_log(trace)
    for event in committed_changes(trace, "job", "preempt"):
        job = event.text("job")
        if event.k == "job":
            if event.get("do") == "collect":
                submissions.pop(job, None)
            elif event.get("do") == "submit":
                submissions.setdefault(job, []).append(event)
        elif not event.has("gang"):
            for victim in map(str, event.sequence("victims")):
                own, others = submissions.get(job), submissions.get(victim.rpartition(".")[0])
                if not (is_complete and own and others):
                    verdict.unknown(f"the trace may lack a submission of {job} or {victim}")
                    continue
                verdict.checked += 1
                highest, lowest = max(own, key=priority_of), min(others, key=priority_of)
                if priority_of(lowest) >= priority_of(highest):
                    text = f"{job} of priority {priority_of(highest)} preempted {victim} of priority"
                    verdict.violated(f"{text} {priority_of(lowest)}", highest, lowest, event)
    return verdict.finding("nothing was preempted")

"""``--wait``: poll a job after a change, until it is ready, complete or has failed."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from scheduler.jobspec.schema import DEFAULT_MIN_READY_S
from scheduler.model.containers.task import containers_of, runs_to_completion
from scheduler.model.responses.allocations import Allocation
from scheduler.model.responses.jobs import (
    JobDetail,
    JobWriteResponse,
    RolloutStatus,
)
from scheduler.model.types import AllocationState
from skerry.cli.common import (
    POLL_S,
    failing_container,
    last_exit,
    shown_state,
)
from skerry.cli.jobs.formatting import format_acceptance, format_rollout, format_waiting, print_warnings
from skerry.cli.output import (
    progress,
)
from skerry.client.client import Client
from skerry.errors import JobFailed, NotComplete, NotPlaced

ENDED_STATES = {"complete", "failed"}
TERMINAL_STATES = {*ENDED_STATES, "stopped"}
"""Job states in which nothing more will be placed."""
FINAL_STATES = {*TERMINAL_STATES, "scheduled"}
"""Job states in which ``--wait`` has nothing more to wait for."""
ALLOCATIONS_SHOWN = 1000
"""How many allocations `job show` lists by default, and how many a wait looks at."""
LARGE_JOB_POLL_S = 1.0
STALL_NOTICE_S = 2.0
"""How long a job must make no progress before ``--wait`` prints the reason."""


class WaitRules(Struct, frozen=True):
    """The settings of a job that decide when ``--wait`` is over."""

    kind: str
    auto_rollback: bool
    recreates: bool
    """The job has no rollout, so the server does not time its readiness."""
    ready_s: int | None
    """``minReadySeconds``, or None for the default of a job without a readiness probe."""

    @classmethod
    def of_file(cls, body: dict[str, Any]) -> WaitRules:
        """Return the rules for a job that is being submitted."""
        strategy, ready_s = body.get("strategy") or {}, body.get("minReadySeconds")
        if ready_s is None and body.get("readinessProbe"):
            ready_s = 0
        return cls(
            kind=body.get("kind", "service"),
            auto_rollback=bool(strategy.get("auto_rollback")),
            recreates=strategy.get("type") == "Recreate",
            ready_s=ready_s,
        )

    @classmethod
    def of_job(cls, job: JobDetail) -> WaitRules:
        """Return the rules for a job that exists."""
        default_s = 0 if job.readiness_probe else None
        ready_s = job.ready_ms // 1000 if job.rolling else default_s
        return cls(kind=job.kind, auto_rollback=job.auto_rollback, recreates=not job.rolling, ready_s=ready_s)


async def follow_submission(
    client: Client, response: JobWriteResponse, body: dict[str, Any], request_id: str, wait: bool, wait_s: float
) -> JobWriteResponse:
    """Print the notes in the response to a submission and, with `wait`, wait for the job."""
    print_warnings(response)
    if trace_id := response.trace_id:
        progress(f"OpenTelemetry trace {trace_id}")
    if response.outcome == "unchanged" and response.state in ENDED_STATES:
        progress(f"job {response.job} has ended and is unchanged: to run it again, `skerry stop {response.job}` first")
    return await wait_for_job(client, response, WaitRules.of_file(body), request_id, wait_s) if wait else response


class _Progress:
    """Prints a job's progress whenever it changes, and measures how long the job has been unchanged."""

    def __init__(self) -> None:
        self.line = ""
        self._changed_at_s = time.monotonic()
        self._reason_printed = False
        self._start_counts: list[int] = []

    @property
    def unchanged_s(self) -> float:
        """The time since the line last changed or an allocation restarted."""
        return time.monotonic() - self._changed_at_s

    def update(self, current: JobDetail, rollout: RolloutStatus) -> None:
        """Take the result of a poll. If the job has stalled, print the reason once."""
        line = _format_progress(current, rollout)
        if line != self.line:
            progress(f"  {line}")
            self.line = line
            self._changed_at_s = time.monotonic()
            self._reason_printed = False
        elif current.reason and not self._reason_printed and self.unchanged_s > STALL_NOTICE_S:
            progress(f"  {current.reason}")
            self._reason_printed = True
        # A restart between two polls leaves the line as it was, but the job must not count as stable.
        start_counts = [allocation.epoch + allocation.restarts for allocation in current.allocations]
        if start_counts != self._start_counts:
            self._start_counts = start_counts
            self._changed_at_s = time.monotonic()


async def wait_for_job(
    client: Client, response: JobWriteResponse, rules: WaitRules, request_id: str, wait_s: float
) -> JobWriteResponse:
    """Poll until the change in `response` has taken effect, and return `response` with the job's latest state.

    Only the wait ends on a timeout or Ctrl-C: the cluster has accepted the change.

    Raises:
        NotPlaced, NotComplete: The wait timed out.
        JobFailed: The job failed, is crash-looping, was stopped, or its new revision was rolled back or replaced.
    """
    accepted = format_acceptance(response, "accepted")
    progress(f"job {response.job} {accepted}; waiting for it")
    seen = _Progress()
    try:
        async with asyncio.timeout(wait_s):
            while True:
                current = await client.jobs.get(response.job, limit=ALLOCATIONS_SHOWN)
                response = replace(response, state=current.state)
                # More waiting would not help in these three cases, so they fail at once.
                _check_not_lost(current, request_id)
                if current.state == "quarantined" or current.rollout is None:
                    raise JobFailed(current.reason, hint="this is a bug in Skerry; a replica's log has the traceback")
                if blocker := current.failed_dependency:
                    message = f"job {response.job} cannot start: its dependency {blocker} has failed or exited"
                    raise JobFailed(message, hint=f"see `skerry job show {blocker}` and `skerry logs {blocker}`")

                seen.update(current, current.rollout)
                if _wait_is_over(current, current.rollout, rules, unchanged_s=seen.unchanged_s):
                    break
                # A job with more than a page of allocations is costly to describe, so it is polled less often.
                await asyncio.sleep(LARGE_JOB_POLL_S if current.next_token else POLL_S)
    except asyncio.CancelledError:
        progress(f"job {response.job} keeps running; stop it with `skerry stop {response.job}`")
        raise
    except TimeoutError:
        explained = await client.jobs.explain(response.job)
        error_type = NotComplete if rules.kind == "batch" and response.state == "running" else NotPlaced
        raise error_type(
            f"job {response.job} was {accepted}, but after {wait_s:g} s it is {seen.line}",
            hint=f"{explained.reason}; see `skerry explain {response.job}`",
            job=response.job,
            index=response.index,
        ) from None
    await _check_outcome(client, current, response, rules)
    return response


async def _check_outcome(client: Client, current: JobDetail, response: JobWriteResponse, rules: WaitRules) -> None:
    """Raise JobFailed if the wait ended because the job failed, was stopped or was rolled back."""
    if response.state in ("failed", "crash-looping"):
        with_all_allocations = await client.jobs.get(response.job) if current.next_token else current
        raise _failure(with_all_allocations, response)
    if rules.kind == "system" and not current.replicas and current.reason:  # no node is eligible
        if response.outcome == "replaced":
            message = f"version {response.version} of job {response.job} runs nowhere: {current.reason}"
            raise JobFailed(message, hint=f"correct the job file, or run `skerry job rollback {response.job}`")
        progress(f"warning: {current.reason}")
    if response.state == "stopped":
        raise JobFailed(f"job {response.job} was stopped meanwhile", hint=f"see `skerry job show {response.job}`")
    # After a rollback the job is ready too, but with the old revision. Only its history tells the two apart.
    if current.version != response.version:
        revisions = (await client.jobs.history(response.job)).revisions
        if response.version in [revision.rolled_back_from for revision in revisions]:
            raise JobFailed(
                f"version {response.version} of job {response.job} stalled and was rolled back",
                hint=f"see `skerry job history {response.job}`",
            )
        submitted = next((revision for revision in revisions if revision.version <= response.version), None)
        if revisions[0].version > response.version and not (submitted and submitted.stable):
            raise JobFailed(
                f"version {response.version} of job {response.job} was replaced before it had finished its rollout",
                hint=f"see `skerry job history {response.job}`",
            )


def _failure(current: JobDetail, response: JobWriteResponse) -> JobFailed:
    """Describe a job that failed or is crash-looping. `current` lists all its allocations."""
    broken = list(filter(_is_broken, current.allocations))
    exits = sorted(set(map(last_exit, broken)) - {"-"})
    pods = [attempt for attempt in broken if len(attempt.containers) > 1]
    what = "failed" if response.state == "failed" else "is crash-looping"
    command = f"logs {response.job}"
    if all(text.startswith(("start-failed", "node-fault")) for text in exits):
        # The program itself did not fail, so its logs would not help.
        command = f"job show {response.job}"
    elif container := next(filter(None, map(failing_container, pods)), None):
        command += f" -c {container.name}"
    why = "; ".join(filter(None, (", ".join(exits), current.outcome)))
    return JobFailed(f"job {response.job} {what}: {why}", hint=f"see `skerry {command}`")


def _is_broken(allocation: Allocation) -> bool:
    """Return whether the allocation's last exit may explain why its job failed."""
    if allocation.state == "failed" or allocation.waiting:
        return True
    return (
        allocation.state != "complete" and not allocation.ready and bool(allocation.containers or allocation.restarts)
    )


def _check_not_lost(current: JobDetail, request_id: str) -> None:
    """Raise JobFailed if a merge has decided against the provisional change that is being waited for."""
    if (lost := current.lost_edit) and request_id and lost.request_id == request_id:
        raise JobFailed(
            f"the provisional change of job {current.job} was not applied: {lost.reason}",
            hint=f"see `skerry job history {current.job}`",
        )


def _wait_is_over(current: JobDetail, rollout: RolloutStatus, rules: WaitRules, *, unchanged_s: float) -> bool:
    """Return whether the job has succeeded or failed. It has not changed or restarted for `unchanged_s`."""
    if current.state in FINAL_STATES:
        return True
    if rules.kind == "batch" or (current.state == "pending" and not current.allocations):
        return False
    if current.state == "crash-looping":
        # If an automatic rollback is coming, wait for it, so that it can be reported.
        return not (rules.auto_rollback and rollout.phase in ("rolling", "stalled"))
    restarted = any(map(_follows_an_exit, current.allocations))
    if restarted and rules.ready_s is not None and max(rules.ready_s, unchanged_s) < DEFAULT_MIN_READY_S:
        return False  # with a short minReadySeconds, a crash loop looks ready between its exits
    # Without a rollout the cluster does not apply minReadySeconds, so it is timed here.
    if rules.recreates and unchanged_s < (DEFAULT_MIN_READY_S if rules.ready_s is None else rules.ready_s):
        return False
    return rollout.phase in ("done", "canary") and rollout.ready >= current.replicas and not _is_unproven(current)


def _is_unproven(current: JobDetail) -> bool:
    """Return whether a container without a readiness probe has only just started.

    It counts as ready even if it is about to exit. A short ``minReadySeconds``, such as Kubernetes' default of 0, sets
    the pace of a rollout, but does not show that the program works.
    """
    if current.ready_for_ms is None or current.ready_for_ms >= 1000 * DEFAULT_MIN_READY_S:
        return False
    return not all(
        container.readiness_probe or runs_to_completion(container) for container in containers_of(current).values()
    )


def _follows_an_exit(allocation: Allocation) -> bool:
    """Return whether one of the allocation's containers or its previous attempt exited by itself."""
    if any(container.restarts for container in allocation.containers):
        return True
    return any(attempt.state in ENDED_STATES for attempt in allocation.previous[:1])


def _format_progress(current: JobDetail, rollout: RolloutStatus) -> str:
    """Say in one line what a job is doing, and so why the wait goes on: ``running (3 running, 2 ready)``."""
    counts = _count_states(current)
    details = [f"{count} {state}" for state, count in sorted(counts.items()) if count]
    notes = []
    if rollout.phase != "done":
        notes.append(format_rollout(current, rollout))  # it includes the number of replaced allocations
    else:
        is_long_running = current.kind != "batch"
        if rollout.ready < counts["running"]:
            details.append(f"{rollout.ready} ready")
        elif is_long_running and _is_unproven(current):
            details.append(f"for less than {DEFAULT_MIN_READY_S} s")
        # With the strategy OnDelete, a rollout is done although it has replaced nothing.
        outdated = min(current.replicas - rollout.updated, counts["running"])
        if is_long_running and outdated > 0:
            details.append(f"{outdated} on an earlier revision")

    # One example of each kind of problem keeps the line short. `skerry job show` lists them all.
    failures = [allocation.probe_failure for allocation in current.allocations if not allocation.ready]
    details += [failure for failure in failures if failure][:1]
    notes += format_waiting(current)[:1]
    if current.provisional:
        notes.append("provisional")
    summary = f"{current.state} ({', '.join(details) or 'nothing placed yet'})"
    return "; ".join([summary, *notes])


def _count_states(current: JobDetail) -> Counter[str]:
    """Count a job's allocations by state. If only the first page is listed, use the cluster's coarser totals."""
    if not current.next_token:
        return Counter(map(shown_state, current.allocations))
    counts = Counter({state.value: getattr(current.counts, state) for state in AllocationState})
    counts["pending"] = current.replicas - counts.total()
    return counts

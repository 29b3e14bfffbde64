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
            body.get("kind", "service"),
            bool(strategy.get("auto_rollback")),
            strategy.get("type") == "Recreate",
            ready_s,
        )

    @classmethod
    def of_job(cls, job: JobDetail) -> WaitRules:
        """Return the rules for a job that exists."""
        default_s = 0 if job.readiness_probe else None
        return cls(job.kind, job.auto_rollback, not job.rolling, job.ready_ms // 1000 if job.rolling else default_s)


async def submit_and_wait(
    client: Client,
    body: dict[str, Any],
    request_id: str,
    wait: bool,
    wait_s: float,
    expected_version: int | None = None,
) -> JobWriteResponse:
    """Submit a job and, with `wait`, poll until it is ready or complete.

    Raises:
        NotPlaced, NotComplete: The wait timed out.
        JobFailed: The job failed, is crash-looping, was stopped, or its new revision stalled and was rolled back.
    """
    response = await client.jobs.submit(body, request_id=request_id, expected_version=expected_version)
    return await follow_submission(client, response, body, request_id, wait, wait_s)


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


async def wait_for_job(
    client: Client, response: JobWriteResponse, rules: WaitRules, request_id: str, wait_s: float
) -> JobWriteResponse:
    """Poll until the change in `response` has taken effect. Raises like `submit_and_wait`."""
    accepted = format_acceptance(response, "accepted")
    progress(f"job {response.job} {accepted}; waiting for it")
    last, since, reason_printed = "", time.monotonic(), False
    attempts: list[int] = []
    try:
        async with asyncio.timeout(wait_s):
            while True:
                current = await client.jobs.get(response.job, limit=ALLOCATIONS_SHOWN)
                response = replace(response, state=current.state)
                _check_not_lost(current, request_id)
                if current.state == "quarantined" or current.rollout is None:
                    raise JobFailed(current.reason, hint="this is a bug in Skerry; a replica's log has the traceback")
                if blocker := current.failed_dependency:
                    message = f"job {response.job} cannot start: its dependency {blocker} has failed or exited"
                    raise JobFailed(message, hint=f"see `skerry job show {blocker}` and `skerry logs {blocker}`")
                if (line := _format_progress(current, current.rollout)) != last:
                    progress(f"  {line}")
                    last, since, reason_printed = line, time.monotonic(), False
                elif current.reason and not reason_printed and time.monotonic() - since > STALL_NOTICE_S:
                    progress(f"  {current.reason}")
                    reason_printed = True
                if (
                    newest := [allocation.epoch + allocation.restarts for allocation in current.allocations]
                ) != attempts:
                    attempts, since = newest, time.monotonic()  # a restart between two polls
                if _wait_is_over(current, current.rollout, rules, unchanged_s=time.monotonic() - since):
                    break
                await asyncio.sleep(LARGE_JOB_POLL_S if current.next_token else POLL_S)
    except asyncio.CancelledError:
        progress(f"job {response.job} keeps running; stop it with `skerry stop {response.job}`")
        raise
    except TimeoutError:
        explained = await client.jobs.explain(response.job)
        error_type = NotComplete if rules.kind == "batch" and response.state == "running" else NotPlaced
        raise error_type(
            f"job {response.job} was {accepted}, but after {wait_s:g} s it is {last}",
            hint=f"{explained.reason}; see `skerry explain {response.job}`",
            job=response.job,
            index=response.index,
        ) from None
    if response.state in ("failed", "crash-looping"):
        raise _failure(await client.jobs.get(response.job) if current.next_token else current, response)
    if rules.kind == "system" and not current.replicas and current.reason:
        progress(f"warning: {current.reason}")
    if response.state == "stopped":
        raise JobFailed(f"job {response.job} was stopped meanwhile", hint=f"see `skerry job show {response.job}`")
    if current.version != response.version:
        revisions = (await client.jobs.history(response.job)).revisions
        if response.version in [revision.rolled_back_from for revision in revisions]:
            raise JobFailed(
                f"version {response.version} of job {response.job} stalled and was rolled back",
                hint=f"see `skerry job history {response.job}`",
            )
    return response


def _failure(current: JobDetail, response: JobWriteResponse) -> JobFailed:
    """Describe a job that failed or is crash-looping. `current` lists all its allocations."""
    unfinished = (a for a in current.allocations if a.state != "complete" or a.waiting)
    broken = [
        a for a in unfinished if a.state == "failed" or a.waiting or (not a.ready and (a.containers or a.restarts))
    ]
    exits = sorted(set(map(last_exit, broken)) - {"-"})
    pods = [attempt for attempt in broken if len(attempt.containers) > 1]
    what = "failed" if response.state == "failed" else "is crash-looping"
    command = f"logs {response.job}"
    if all(text.startswith(("start-failed", "node-fault")) for text in exits):
        command = f"job show {response.job}"
    elif container := next(filter(None, map(failing_container, pods)), None):
        command += f" -c {container.name}"
    why = "; ".join(filter(None, (", ".join(exits), current.outcome)))
    return JobFailed(f"job {response.job} {what}: {why}", hint=f"see `skerry {command}`")


def _check_not_lost(current: JobDetail, request_id: str) -> None:
    """Raise JobFailed if a merge has decided against the provisional change that is being waited for."""
    if (lost := current.lost_edit) and lost.subject.endswith(f"(request {request_id})"):
        raise JobFailed(
            f"the provisional change of job {current.job} was not applied: {lost.reason}",
            hint=f"see `skerry job history {current.job}`",
        )


def _wait_is_over(current: JobDetail, rollout: RolloutStatus, rules: WaitRules, *, unchanged_s: float) -> bool:
    if current.state in FINAL_STATES:
        return True
    if rules.kind == "batch" or (current.state == "pending" and not current.allocations):
        return False
    if current.state == "crash-looping":
        return not (rules.auto_rollback and rollout.phase in ("rolling", "stalled"))
    restarted = any(map(_follows_an_exit, current.allocations))
    if restarted and rules.ready_s is not None and max(rules.ready_s, unchanged_s) < DEFAULT_MIN_READY_S:
        return False  # with a short minReadySeconds, a crash loop looks ready between its exits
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
    counts = Counter(map(shown_state, current.allocations))
    if current.next_token:
        counts = Counter({state.value: getattr(current.counts, state) for state in AllocationState})
        counts["pending"] = current.replicas - counts.total()
    parts = [f"{count} {state}" for state, count in sorted(counts.items()) if count]
    if rollout.phase == "done" and rollout.ready < counts["running"]:
        parts.append(f"{rollout.ready} ready")
    elif rollout.phase == "done" and current.kind != "batch" and _is_unproven(current):
        parts.append(f"for less than {DEFAULT_MIN_READY_S} s")
    old = min(current.replicas - rollout.updated, counts["running"])
    if rollout.phase == "done" and old > 0 and current.kind != "batch":  # with the strategy OnDelete
        parts.append(f"{old} on an earlier revision")
    failures = [allocation.probe_failure for allocation in current.allocations if not allocation.ready]
    parts += [failure for failure in failures if failure][:1]
    suffix = "" if rollout.phase == "done" else f"; {format_rollout(current, rollout)}"
    suffix += "".join(f"; {text}" for text in format_waiting(current)[:1])
    suffix += "; provisional" if current.provisional else ""
    return f"{current.state} ({', '.join(parts) or 'nothing placed yet'}){suffix}"

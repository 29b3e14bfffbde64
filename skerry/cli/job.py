"""Job commands: ``skerry run``, ``stop``, ``explain`` and ``job``, with its subcommands."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster.config.quantities import duration
from cluster.errors import NoQuorum, OutcomeUnknown, SkerryError
from cluster.serialization.encoding import without_defaults
from raft.errors import NotLeader
from scheduler.jobspec import resolve
from scheduler.jobspec.local_files import shared_paths
from scheduler.jobspec.schema import DEFAULT_MIN_READY_S, JobSpec
from scheduler.model.applications import Member
from scheduler.model.containers.task import containers_of, runs_to_completion
from scheduler.model.features.autoscaling import AutoscalingStatus, Decision, format_amount
from scheduler.model.lifecycle import JobState
from scheduler.model.responses.allocations import Allocation
from scheduler.model.responses.applications import ApplyResponse, MemberChange
from scheduler.model.responses.explain import DriverChoice, Explanation, NodeScore
from scheduler.model.responses.jobs import (
    FieldChange,
    JobDetail,
    JobSummary,
    JobWriteResponse,
    MergeRecord,
    RolloutStatus,
)
from scheduler.model.responses.plan import JobPlan
from scheduler.model.types import REPLICAS_MAX, AllocationState
from scheduler.model.units import format_cpu, format_memory
from skerry.cli.app import format_member_change
from skerry.cli.common import (
    POLL_S,
    Target,
    call,
    failing_container,
    format_state,
    last_exit,
    namespace_filter,
    note_provisional,
    print_allocations,
    print_containers,
    print_result,
    shown_state,
    split_name,
    target_options,
    wait_options,
    watch_option,
)
from skerry.cli.completion import job_argument
from skerry.cli.hooks import HOOK_TIMEOUT_S, Hooks
from skerry.cli.limits import check_limits, print_limits
from skerry.cli.manifests import (
    add_file,
    application_of,
    build_images,
    check_file_copies,
    check_global_names,
    documents_of,
    files_argument,
    order_by_shared_volumes,
    read_bundle,
)
from skerry.cli.output import (
    echo,
    escape_controls,
    format_age,
    format_network_rules,
    print_json,
    print_note,
    print_table,
    progress,
    spinner,
)
from skerry.client.client import Client
from skerry.client.resources.resource import split_job
from skerry.client.transport import new_request_id
from skerry.errors import FAILED, NOT_PLACED, OK, JobFailed, NotComplete, NotPlaced, UsageError

PLAN_ROWS_MAX = 100
ENDED_STATES = {"complete", "failed"}
TERMINAL_STATES = {*ENDED_STATES, "stopped"}
"""Job states in which nothing more will be placed."""
FINAL_STATES = {*TERMINAL_STATES, "scheduled"}
"""Job states in which ``--wait`` has nothing more to wait for."""
DECISIONS_SHOWN = 5
ALLOCATIONS_SHOWN = 1000
"""How many allocations `job show` lists by default, and how many a wait looks at."""
LARGE_JOB_POLL_S = 1.0
STALL_NOTICE_S = 2.0
"""How long a job must make no progress before ``--wait`` prints the reason."""
EPOCH = datetime.fromtimestamp(0, UTC)
MICROSECOND = timedelta(microseconds=1)
PROVISIONAL_WRITE = (
    "the replica that accepted this has no quorum. It merges the change when the quorum returns, and a concurrent "
    "change may win; `skerry job history {job}` will show the decision"
)


class _WaitRules(Struct, frozen=True):
    """The settings of a job that decide when ``--wait`` is over."""

    kind: str
    auto_rollback: bool
    recreates: bool
    """The job has no rollout, so the server does not time its readiness."""
    ready_s: int | None
    """``minReadySeconds``, or None for the default of a job without a readiness probe."""

    @classmethod
    def of_file(cls, body: dict[str, Any]) -> _WaitRules:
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
    def of_job(cls, job: JobDetail) -> _WaitRules:
        """Return the rules for a job that exists."""
        default_s = 0 if job.readiness_probe else None
        return cls(job.kind, job.auto_rollback, not job.rolling, job.ready_ms // 1000 if job.rolling else default_s)


@click.command("run")
@files_argument
@click.option("--app", "app_name", metavar="NAME", help="Make the objects members of this application.")
@click.option("--prune", is_flag=True, help="Remove the application's members that are not in FILE, except volumes.")
@click.option("--adopt", is_flag=True, help="Take over existing objects that belong to no application.")
@click.option("--dry-run", is_flag=True, help="Only check with the cluster, and print what would change.")
@click.option("--request-id", help="Idempotency key: retrying with the same ID submits the job only once.")
@click.option("--atomic", is_flag=True, help="Submit all jobs in one commit, or none of them.")
@click.option(
    "--if-version",
    "conditions",
    multiple=True,
    metavar="JOB=N",
    help="Submit JOB only if it is at version N; 0 means that it must not exist. Repeatable.",
)
@wait_options("Wait until a service is ready or a batch is complete.", default_s=60.0)
@target_options
def run_job(
    target: Target,
    files: tuple[Path, ...],
    app_name: str | None,
    prune: bool,
    adopt: bool,
    dry_run: bool,
    request_id: str | None,
    atomic: bool,
    conditions: tuple[str, ...],
    wait: bool,
    wait_s: float,
) -> int:
    """Submit the jobs, Kubernetes manifests or Compose files in FILE (TOML, YAML or JSON); use - for standard input.

    A YAML file may hold several documents. The cluster checks all of them before anything is submitted.

    With --app, they form an application, which `skerry app` lists and removes. A Compose file names its own.

    Helm hooks run before and after the other objects, and are always waited for: for 300 s, or a longer --wait-timeout.

    A service is ready when all its allocations pass their probes and have done so for minReadySeconds (default 5, or 0
    with a readiness probe). If a container has no readiness probe, --wait always waits until it has run for 5 s.

    \b
    Exit codes:
      0  success
      1  rejected; with --wait also failed, crash-looping or stopped, or a dependency failed
      3  accepted, but not ready or complete in time
      4  no leader is reachable
      6  unknown outcome, or partly applied: retry with the same --request-id

    \b
    Examples:
      skerry run examples/service.toml --wait
      skerry run database.yaml web.yaml
      skerry run shop.yaml --app shop --prune
      skerry run compose.yaml --wait
      skerry run --atomic api.yaml web.yaml --if-version api=3
    """
    bundle = read_bundle(files)
    if any(job.get("container_volume") for job in bundle.jobs):
        call(target, partial(check_file_copies, bundle=bundle))
        bundle.jobs = call(target, partial(order_by_shared_volumes, jobs=bundle.jobs))
    request = request_id or new_request_id()
    bodies = [without_defaults(resolve.job_from_object(job)) for job in bundle.jobs]
    by_name = {_id_of(body): body for body in bodies}
    versions = _expected_versions(conditions, list(by_name))
    application = application_of(bundle, app_name)
    if atomic and (bundle.resources or bundle.hooks or not bodies or application or dry_run):
        hint = "leave out --atomic; everything is still checked before the first change"
        raise UsageError("--atomic takes one or more jobs, and nothing else", hint=hint)
    if (prune or adopt) and not application:
        raise UsageError(f"{'--prune' if prune else '--adopt'} needs an application", hint="pass --app NAME")
    if prune and bundle.prune_refusal:
        hint = "leave out --prune, or correct what `docker compose --profile '*' config` reports"
        raise UsageError(f"{bundle.prune_refusal}, so --prune cannot tell what to keep", hint=hint)
    if application and not bodies and not bundle.resources:  # a failed `helm template` must not prune everything
        raise UsageError("the files define nothing", hint=f"to remove everything, run `skerry app rm {application}`")
    is_only_jobs = not (bundle.resources or bundle.hooks or application or dry_run)
    changes: list[MemberChange] = []
    inactive = [Member("job", *split_job(name)) for name in bundle.inactive_jobs]

    async def wait_for_hook(client: Client, response: JobWriteResponse) -> JobWriteResponse:
        return await _follow(client, response, by_name[response.job], request, True, max(wait_s, HOOK_TIMEOUT_S))

    hooks = Hooks(bundle, by_name, application, adopt, wait_for_hook)
    if prune and not hooks.other_jobs() and not hooks.other_resources():
        raise UsageError("the files define only Helm hooks", hint="pass all files of the application when you prune")

    async def apply(client: Client, *, early_check: bool = False) -> ApplyResponse:
        # The jobs have no digests before a build, so the cluster cannot recognise a retry and excuse its versions.
        is_check = dry_run or early_check
        jobs, resources = (by_name, bundle.resources) if is_check else (hooks.other_jobs(), hooks.other_resources())
        if not jobs and not resources:
            return ApplyResponse(application_index=0, changes=[], jobs=[], warnings=[])
        expected = {name: version for name, version in versions.items() if name in jobs}
        try:
            return await client.applications.apply(
                jobs=list(jobs.values()),
                **documents_of(resources),
                application=application,
                prune=prune,
                keep=[*inactive, *hooks.members],
                adopt=adopt,
                dry_run=is_check,
                request_id=new_request_id() if early_check else request,
                expected_versions={} if early_check and request_id else expected,
            )
        except SkerryError as error:
            add_file(error, bundle)
            raise

    if bundle.global_names:
        call(target, partial(check_global_names, bundle=bundle))
    may_push = bundle.builds or (shared_paths() and any(body.get("image") for body in bodies))
    if may_push and dry_run:
        progress("warning: --dry-run pushes no image, so the jobs with a local image are listed as changed")
    elif may_push:
        call(target, partial(apply, early_check=True))  # a push moves a tag that other jobs may use
        build_images(bundle.builds, bodies, target.directory)

    async def submit_singly(client: Client) -> list[JobWriteResponse]:
        submit = partial(client.jobs.submit, request_id=request)
        return [await submit(body, expected_version=versions.get(name)) for name, body in by_name.items()]

    async def follow(client: Client, writes: Sequence[JobWriteResponse]) -> list[JobWriteResponse]:
        # Jobs may need each other to become ready, so this begins only once all are submitted.
        return [await _follow(client, write, by_name[write.job], request, wait, wait_s) for write in writes]

    async def submit_all(client: Client) -> list[JobWriteResponse]:
        if atomic:
            committed = await client.jobs.submit_all(bodies, request_id=request, expected_versions=versions)
            progress(f"committed atomically at {_format_timestamp(committed.timestamp_us)}")
            return await follow(client, committed.jobs)
        if (not by_name and not bundle.resources) or (is_only_jobs and len(bodies) == 1):
            return await follow(client, await submit_singly(client))
        if bundle.hooks and not dry_run:
            hooks.choose((await apply(client, early_check=True)).changes)
            await hooks.run(client, "pre")
        try:
            applied = await apply(client)
        except SkerryError as error:
            is_available = is_only_jobs and all(body.get("consistency") == "available" for body in bodies)
            if not is_available or error.code not in (NoQuorum.code, NotLeader.code, OutcomeUnknown.code):
                raise
            progress("warning: without a quorum, the jobs cannot be checked together; submitting them one by one")
            return await follow(client, await submit_singly(client))
        for change in hooks.choose(applied.changes) if dry_run else hooks.without_hooks(applied.changes):
            is_inactive = change.outcome == "kept" and change.member in inactive
            changes.append(replace(change, reason="its profile is not active") if is_inactive else change)
        for warning in applied.warnings:
            progress(f"warning: {warning}")
        if dry_run:
            return []
        _print_changes([change for change in changes if change.member.kind != "job" or change.member.id not in by_name])
        responses = await follow(client, applied.jobs)
        kept = [
            change.member
            for change in changes
            if change.outcome == "kept" and change.member.kind in ("secret", "config-map")
        ]
        if wait and kept and application:  # the revisions that used them may be gone now
            index = applied.application_index
            pruned = await client.applications.remove(*split_name(application), only=kept, expected_index=index)
            removed = {change.member: change for change in pruned.changes if change.outcome == "removed"}
            _print_changes(list(removed.values()))
            changes[:] = [removed.get(change.member, change) for change in changes]
        await hooks.run(client, "post")
        changes.extend(hooks.changes)
        return [*responses, *hooks.responses]

    with spinner("waiting", shown=wait):
        responses = call(target, submit_all)
    lines = [f"job {r.job} version {r.version} {_format_acceptance(r)}: {r.state}" for r in responses]
    if dry_run:
        lines = [*map(format_member_change, changes), "dry run: nothing was changed"]
    result = msgspec.to_builtins(responses[0] if len(responses) == 1 and not atomic else {"jobs": responses})
    result |= {"application": application, "changes": msgspec.to_builtins(changes)} if changes else {}
    return print_result(target, result | {"request_id": request}, "\n".join(lines) or "no jobs to submit")


def _print_changes(changes: list[MemberChange]) -> None:
    """Report changes to objects other than the submitted jobs. The volumes of an application are never in its files."""
    for change in changes:
        if change.member.kind != "volume":
            progress(format_member_change(change))


def _expected_versions(conditions: tuple[str, ...], jobs: list[str]) -> dict[str, int]:
    """Parse the values of ``--if-version`` into versions by job ID."""
    versions = {}
    for condition in conditions:
        name, _, number = condition.partition("=")
        name = "/".join(split_job(name))
        if name not in jobs or not (number.isascii() and number.isdigit() and len(number) < 16):
            hint = f"write JOB=N, where JOB is one of {', '.join(jobs)}"
            raise UsageError(f"--if-version {condition} is not a version of a submitted job", hint=hint)
        versions[name] = int(number)
    return versions


def _format_acceptance(response: JobWriteResponse, verb: str = "committed") -> str:
    """Say how a write was accepted. A provisional write has no log index."""
    return "accepted provisionally" if response.provisional else f"{verb} at index {response.index}"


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
    return await _follow(client, response, body, request_id, wait, wait_s)


async def _follow(
    client: Client, response: JobWriteResponse, body: dict[str, Any], request_id: str, wait: bool, wait_s: float
) -> JobWriteResponse:
    """Print the notes in the response to a submission and, with `wait`, wait for the job."""
    _print_warnings(response)
    if trace_id := response.trace_id:
        progress(f"OpenTelemetry trace {trace_id}")
    if response.outcome == "unchanged" and response.state in ENDED_STATES:
        progress(f"job {response.job} has ended and is unchanged: to run it again, `skerry stop {response.job}` first")
    return await _wait_for(client, response, _WaitRules.of_file(body), request_id, wait_s) if wait else response


async def _wait_for(
    client: Client, response: JobWriteResponse, rules: _WaitRules, request_id: str, wait_s: float
) -> JobWriteResponse:
    """Poll until the change in `response` has taken effect. Raises like `submit_and_wait`."""
    accepted = _format_acceptance(response, "accepted")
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


def _wait_is_over(current: JobDetail, rollout: RolloutStatus, rules: _WaitRules, *, unchanged_s: float) -> bool:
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
    suffix = "" if rollout.phase == "done" else f"; {_format_rollout(current, rollout)}"
    suffix += "".join(f"; {text}" for text in _format_waiting(current)[:1])
    suffix += "; provisional" if current.provisional else ""
    return f"{current.state} ({', '.join(parts) or 'nothing placed yet'}){suffix}"


def _format_waiting(current: JobDetail) -> list[str]:
    """Describe what each placed allocation is waiting for."""
    return [escape_controls(f"{name}: {text}") for name, text in sorted((current.progress or {}).items())]


def _format_rollout(current: JobDetail, rollout: RolloutStatus) -> str:
    summary = f"revision {rollout.revision} {rollout.phase}: {rollout.updated} of {current.replicas} replaced"
    if rollout.phase == "canary":
        return f"{summary}; next, run `skerry job promote {current.job}` or `skerry job rollback {current.job}`"
    return f"{summary}, {rollout.ready} ready"


def _id_of(body: dict[str, Any]) -> str:
    return f"{body.get('namespace', 'default')}/{body['name']}"


def read_job_file(file: Path) -> JobSpec:
    """Read and validate a file that holds exactly one job. See `read_bundle`."""
    bundle = read_bundle([file])
    if len(bundle.jobs) != 1 or bundle.resources:
        raise UsageError(f"{file} must hold one job and nothing else", hint="use `skerry run` for several documents")
    return resolve.job_from_object(bundle.jobs[0])


@click.command("stop")
@job_argument
@click.option("--request-id", help="Idempotency key: retrying with the same ID stops the job only once.")
@target_options
def stop_job(target: Target, name: str, request_id: str | None) -> int:
    """Stop every allocation of JOB (name, or namespace/name).

    \b
    Examples:
      skerry stop web
      skerry stop -n shop web
    """
    response = call(target, lambda client: client.jobs.stop(name, request_id=request_id))
    _print_warnings(response)
    return print_result(target, response, f"job {response.job}: stop {_format_acceptance(response)}")


@click.group()
def job() -> None:
    """Inspect, update, scale, restart and roll back jobs. JOB is a name, or namespace/name.

    To submit or stop a job, use `skerry run` and `skerry stop`.

    \b
    Examples:
      skerry job ls
      skerry job show web
    """


@job.command("ls")
@namespace_filter
@click.option("--state", type=click.Choice([state.value for state in JobState]), help="Only list jobs in this state.")
@target_options
@watch_option
def list_jobs(target: Target, namespace: str, state: str | None) -> int:
    """List jobs.

    READY counts ready allocations; for a batch job, it counts completed ones. RESTARTS counts how often a
    container or an attempt was started again after it exited or was lost, since the job last changed.

    \b
    Examples:
      skerry job ls --watch
      skerry job ls -n shop --state running -o wide
    """
    response = call(target, lambda client: client.jobs.list(namespace=namespace, state=state or ""))
    if target.output == "json":
        print_json(response)
    else:
        wide = ("version", "failures", "pool", "priority")
        rows = [
            [
                row.job,
                row.kind,
                format_state(row.state, provisional=row.provisional),
                _format_ready(row),
                row.restarts,
                format_age(row.created_ms),
                *(getattr(row, name) for name in wide),
            ]
            for row in response.jobs
        ]
        print_table(("job", "kind", "state", "ready", "restarts", "age", *wide), rows, hide=target.unless_wide(*wide))
        for row in response.jobs:
            if row.quarantine:
                echo(f"{row.job} is quarantined: {row.quarantine}")
            if row.deadline and row.deadline.state in ("at-risk", "missed"):
                echo(f"{row.job}: deadline {row.deadline.summary}")
        note_provisional(response)
    return 0


def _format_ready(row: JobSummary) -> str:
    if row.kind == "batch":
        return f"{row.counts.complete}/{row.replicas} done"
    return f"{row.counts.ready}/{row.replicas}"


@job.command("show")
@job_argument
@click.option("--limits", is_flag=True, help="Show each process's cgroup limits (only on the same machine).")
@click.option("--at", metavar="TIME", help="Show the version that the job had at this time, without allocations.")
@click.option("--all", "show_all", is_flag=True, help=f"List all allocations, not only the first {ALLOCATIONS_SHOWN}.")
@target_options
@watch_option
def show_job(target: Target, name: str, limits: bool, show_all: bool, at: str | None) -> int:
    """Show a job and the latest attempt of each of its allocations.

    With --limits, exits 1 if a process's cgroup limits differ from the job's.

    TIME is `now`, an age such as 5m, an RFC 3339 time, or Unix microseconds such as a write's timestamp_us.

    \b
    Examples:
      skerry job show web --watch
      skerry job show shop/web -o wide
      skerry job show web --at 5m
    """
    if at is not None:
        if limits:
            raise UsageError("--limits cannot be combined with --at", hint="past versions have no processes")
        return _show_version(target, name, _parse_timestamp(at))
    response = call(
        target, lambda client: client.jobs.get(name, limit=None if show_all or limits else ALLOCATIONS_SHOWN)
    )
    if response.next_token:
        progress(f"only the first {ALLOCATIONS_SHOWN} allocations are listed; pass --all to see all")
    checked = check_limits(response) if limits else {}
    exit_code = 0 if all(kernel.equals_spec for kernel in checked.values()) else 1
    if target.output == "json":
        document = msgspec.to_builtins(response)
        for entry in document["allocations"]:
            if entry["id"] in checked:
                entry["kernel"] = checked[entry["id"]]
            for container in entry.get("containers", ()):
                if kernel := checked.get(f"{entry['id']}/{container['name']}"):
                    container["kernel"] = kernel
        print_json(document)
        return exit_code
    echo(f"job {response.job}: {format_state(response.state, provisional=response.provisional)}")
    note_provisional(response)
    if lost := response.lost_edit:
        print_note(
            f"warning: a provisional {lost.subject} on {lost.replica} was not applied: {lost.reason}; "
            f"see `skerry job history {name}`"
        )
    if response.rollout and response.rollout.phase != "done":
        echo(_format_rollout(response, response.rollout))
    if response.schedule:
        echo(_format_schedule(response))
    if (deadline := response.deadline) and deadline.summary not in response.reason:
        echo(f"deadline {deadline.summary}")
    if budget := response.disruption_budget:
        echo(f"disruption budget: {budget.available} available, {budget.needed} required")
    if policy := response.autoscaling:
        bounds = f"{policy.min_replicas} to {policy.max_replicas} replicas"
        echo(f"autoscaled from {bounds} (see `skerry explain {name}`)")
    if response.address:
        echo(f"service address: {response.address} (see `skerry service show {name}`)")
    for line in format_network_rules(response.ingress, response.egress):
        echo(line)
    if response.reason:
        print_note(response.reason)
    for text in _format_waiting(response):
        echo(text)
    print()
    print_allocations(target, response.allocations, provisional_epoch=response.provisional_epoch)
    print_containers(response.allocations)
    for allocation in response.allocations:
        if failure := allocation.probe_failure:
            print_note(f"last probe failure of {allocation.id}: {failure}")
    if limits:
        print_limits(response, checked.values())
    return exit_code


def _show_version(target: Target, name: str, at_us: int) -> int:
    past = call(target, lambda client: client.jobs.get_at(name, at_us))
    lines = [
        f"job {past.job} at {_format_timestamp(at_us)}: version {past.version}{', stopped' * past.stopped}",
        f"  since: {_format_timestamp(past.timestamp_us)}",
        f"  kind: {past.kind}",
        f"  replicas: {past.replicas}",
    ]
    task = {"image": past.image, "command": past.command, "args": past.args}
    lines += [f"  {key}: {_format_value(value)}" for key, value in task.items() if value]
    return print_result(target, past, "\n".join(lines))


def _parse_timestamp(text: str) -> int:
    """Parse the value of ``--at`` into Unix microseconds. A time without a zone is local."""
    try:
        if text.isdigit():
            at_us = int(text)
        elif text == "now" or (":" not in text and text[-1:].isalpha()):
            at_us = time.time_ns() // 1000 - (0 if text == "now" else duration(text, "us"))
        else:
            at_us = (datetime.fromisoformat(text).astimezone(UTC) - EPOCH) // MICROSECOND
        if (EPOCH + at_us * MICROSECOND).year >= 2000:  # a smaller number is probably in another unit
            return at_us
    except (ValueError, OverflowError):
        pass
    hint = "write now, an age such as 5m, a time such as 2027-01-15T08:00:00Z, or Unix microseconds"
    raise UsageError(f"--at {text} is not a valid time", hint=hint)


def _format_timestamp(time_us: int) -> str:
    return f"{EPOCH + time_us * MICROSECOND:%Y-%m-%dT%H:%M:%S.%fZ}"


def _format_schedule(response: JobDetail) -> str:
    runs = [f"runs at {response.schedule} ({response.time_zone})"]
    for when, time_ms in (("last due", response.last_run_ms), ("next", response.next_run_ms)):
        if time_ms:
            runs.append(f"{when} {_format_time(time_ms)}")
    if response.suspend:
        runs.append("suspended")
    lines = [", ".join(runs)]
    if response.overlapping_runs:
        lines.append(f"other active runs: {', '.join(response.overlapping_runs)}")
    if response.skipped_run_ms:
        lines.append(f"skipped the run of {_format_time(response.skipped_run_ms)}: {response.skipped_reason}")
    return "\n".join(lines)


def _format_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")


@job.command("plan")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@target_options
def plan_job(target: Target, file: Path) -> int:
    """Preview a job file without submitting it.

    Shows what would change and where allocations would be placed.

    Exits 1 if the job would be rejected, and 3 if some allocations would stay pending or the job is too large to
    preview completely.

    \b
    Examples:
      skerry job plan web.yaml
    """
    response = call(target, lambda client: client.jobs.plan(without_defaults(read_job_file(file))))
    if target.output == "json":
        print_json(response)
    else:
        _print_plan(response)
    for warning in response.warnings:
        progress(f"warning: {warning}")
    if response.code:
        return FAILED
    return NOT_PLACED if response.waiting or response.truncated else OK


def _print_warnings(response: JobWriteResponse) -> None:
    for warning in response.warnings:
        progress(f"warning: {warning}")
    if response.provisional:
        progress(f"provisional: {PROVISIONAL_WRITE.format(job=response.job)}")


def _print_plan(response: JobPlan) -> None:
    if response.code:
        echo(f"job {response.job} would be rejected: {response.reason}\nhint: {response.hint}")
        return
    echo(f"job {response.job} would be {response.outcome}, as version {response.version}")
    for change in response.changes:
        echo(f"  {format_change(change)}")
    stops = {stop.allocation: stop.node for stop in response.stops}
    places = {place.allocation: place.node for place in response.places}
    if due_ms := response.next_run_ms:
        echo(f"next run at {_format_time(due_ms)}{'; if it ran now:' if places or response.waiting else ''}")
    if deadline := response.deadline:
        echo(f"deadline {deadline.summary}")
    if stops or places:
        print()
        rows = [[name, stops.get(name), places.get(name)] for name in {**stops, **places}]
        print_table(("allocation", "stops on", "starts on"), rows[:PLAN_ROWS_MAX])
        if len(rows) > PLAN_ROWS_MAX:
            echo(f"and {len(rows) - PLAN_ROWS_MAX} more; -o json lists them")
    if response.steps > 1:
        echo(f"\nin {response.steps} steps, each after the previous one is ready")
    if response.truncated:
        echo(f"\nthe preview reached its limit, so this is only the beginning; {response.waiting} were still pending")
    elif response.waiting:
        echo(f"\n{response.waiting} would stay pending: {response.reason}")


def format_change(change: FieldChange) -> str:
    """Format a change to one job field."""
    return f"{change.field}: {_format_value(change.before)} → {_format_value(change.after)}"


def _format_value(value: Any) -> str:
    """Format a value as it would appear in a YAML job file."""
    if value in (None, "", [], {}):
        return "-"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


@job.command("update")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--request-id", help="Idempotency key: retrying with the same ID updates the job only once.")
@wait_options("Wait for the rollout to finish.", default_s=600.0)
@target_options
def update_job(target: Target, file: Path, request_id: str | None, wait: bool, wait_s: float) -> int:
    """Update an existing job from FILE.

    Unlike `skerry run`, this never creates a job and never overwrites a concurrent change.

    \b
    Examples:
      skerry job update web.yaml --wait
    """
    body: dict[str, Any] = without_defaults(read_job_file(file))
    request = request_id or new_request_id()

    async def update(client: Client) -> JobWriteResponse:
        current = await client.jobs.get(_id_of(body), limit=1)
        return await submit_and_wait(client, body, request, wait, wait_s, expected_version=current.version)

    with spinner("waiting", shown=wait):
        response = call(target, update)
    return _print_job_result(target, response, request_id=request)


@job.command("scale")
@job_argument
@click.argument("replicas", type=click.IntRange(0, REPLICAS_MAX))
@click.option("--request-id", help="Idempotency key: retrying with the same ID scales the job only once.")
@wait_options("Wait until all replicas are ready.", default_s=60.0)
@target_options
def scale_job(target: Target, name: str, replicas: int, request_id: str | None, wait: bool, wait_s: float) -> int:
    """Change the number of replicas, without restarting any.

    Scaling down stops the allocations with the highest indexes. Submitting the job file again restores its number.
    An autoscaled job can be scaled only within its bounds, and the autoscaler continues from the new number.

    \b
    Examples:
      skerry job scale web 5 --wait
    """
    request = request_id or new_request_id()
    return _change_job(
        target, lambda client: client.jobs.scale(name, replicas, request_id=request), request, wait, wait_s
    )


@job.command("restart")
@job_argument
@click.option("--request-id", help="Idempotency key: retrying with the same ID restarts the job only once.")
@wait_options("Wait for the rollout to finish.", default_s=600.0)
@target_options
def restart_job(target: Target, name: str, request_id: str | None, wait: bool, wait_s: float) -> int:
    """Replace all allocations, following the job's update strategy.

    This creates a revision that takes the current secrets, config maps and image tags. A batch job runs again from the
    start. A periodic job uses the revision from its next run on.

    \b
    Examples:
      skerry job restart web --wait
    """
    request = request_id or new_request_id()
    return _change_job(target, lambda client: client.jobs.restart(name, request_id=request), request, wait, wait_s)


def _change_job(
    target: Target, change: Callable[[Client], Awaitable[JobWriteResponse]], request_id: str, wait: bool, wait_s: float
) -> int:
    async def change_and_wait(client: Client) -> JobWriteResponse:
        response = await change(client)
        _print_warnings(response)
        if not wait:
            return response
        rules = _WaitRules.of_job(await client.jobs.get(response.job, limit=1))
        return await _wait_for(client, response, rules, request_id, wait_s)

    with spinner("waiting", shown=wait):
        response = call(target, change_and_wait)
    return _print_job_result(target, response, request_id=request_id)


@job.command("history")
@job_argument
@target_options
def job_history(target: Target, name: str) -> int:
    """List a job's revisions, newest first.

    Only retained revisions are listed, each with what it changed. The autoscaler's latest decisions follow.

    For a job with `consistency: available`, this also lists what each merge decided about provisional edits and
    allocations, even if the job was never created.

    \b
    Examples:
      skerry job history web
    """
    response = call(target, lambda client: client.jobs.history(name))
    if target.output == "json":
        print_json(response)
        return 0
    rows = []
    for revision in response.revisions:
        when = _format_time(revision.time_ms)
        changed = [f"rolled back from {revision.rolled_back_from}"] if revision.rolled_back_from else []
        changed += ["restarted"] * revision.restarted + [format_change(change) for change in revision.changes]
        rows.append([revision.version, when, "yes" if revision.stable else "", "; ".join(changed)])
    if rows:
        print_table(("version", "since", "stable", "change"), rows)
    else:
        echo(f"job {response.job} does not exist")
    _print_decisions(response.scaling)
    _print_merges(response.merges, name)
    note_provisional(response)
    return 0


def _print_merges(merges: Sequence[MergeRecord], name: str) -> None:
    if merges:
        echo("\nmerge decisions, newest first:")
    for merge in merges:
        when = _format_time(merge.time_ms)
        echo(f"{when}  {merge.decision:9}  {merge.subject}, from {merge.replica}: {merge.reason}")
        for change in merge.changes or ():
            echo(f"    would change {format_change(change)}")
        if edit := merge.edit:
            echo(f"    to apply it: skerry job recover {name} {edit}")


@job.command("recover")
@job_argument
@click.argument("edit")
@click.option("--request-id", help="Idempotency key: retrying with the same ID submits the job only once.")
@target_options
def recover_job(target: Target, name: str, edit: str, request_id: str | None) -> int:
    """Submit the specification of a provisional edit that a merge did not apply.

    EDIT is an ID from `skerry job history`. The specification replaces the current one, as with `skerry run`.

    \b
    Examples:
      skerry job recover web 5c1e07a2
    """
    return _print_job_result(
        target, call(target, lambda client: client.jobs.recover(name, edit, request_id=request_id))
    )


def _print_decisions(decisions: Sequence[Decision]) -> None:
    if decisions:
        echo("\nscaling decisions, newest first:")
    for decision in decisions:
        echo(f"{_format_time(decision.time_ms)}  {decision.before} → {decision.after}: {decision.reason}")


def _print_autoscaling(status: AutoscalingStatus) -> None:
    echo(f"\nautoscaled from {status.min_replicas} to {status.max_replicas} replicas, now {status.replicas}")
    print_note(status.reason)
    rows = [
        [
            metric.name,
            format_amount(metric.name, metric.total),
            format_amount(metric.name, metric.target),
            metric.missing,
        ]
        for metric in status.metrics
    ]
    if rows:
        print_table(("metric", "total", "target", "missing"), rows)
    if forecast := status.forecast:
        echo(f"forecast: {forecast.state}; {forecast.problem or format(forecast.error, '.0%') + ' error'}")
    _print_decisions(status.decisions[:DECISIONS_SHOWN])


@job.command("promote")
@job_argument
@click.option("--version", type=click.IntRange(1), help="The version to promote.  [default: the current one]")
@target_options
def promote_job(target: Target, name: str, version: int | None) -> int:
    """Promote the canaries, so that the rollout continues.

    \b
    Examples:
      skerry job promote web
    """

    async def promote(client: Client) -> JobWriteResponse:
        return await client.jobs.promote(name, version or (await client.jobs.get(name, limit=1)).version)

    return _print_job_result(target, call(target, promote))


@job.command("rollback")
@job_argument
@click.option(
    "--to", "version", type=click.IntRange(1), help="A version from `skerry job history`.  [default: the previous]"
)
@click.option("--request-id", help="Idempotency key: retrying with the same ID rolls back only once.")
@target_options
def rollback_job(target: Target, name: str, version: int | None, request_id: str | None) -> int:
    """Roll back to an earlier revision. This creates a new version and keeps the current replica count.

    The revision gets back the secrets, config maps and images that it ran with.

    \b
    Examples:
      skerry job rollback web
      skerry job rollback web --to 3
    """
    response = call(target, lambda client: client.jobs.rollback(name, version, request_id=request_id))
    _print_warnings(response)
    return _print_job_result(target, response)


def _print_job_result(target: Target, response: JobWriteResponse, **json_fields: str) -> int:
    where = "provisional" if response.provisional else f"index {response.index}"
    text = f"job {response.job} version {response.version}, {where}: {response.outcome}"
    return print_result(target, msgspec.to_builtins(response) | json_fields, text)


@click.command()
@job_argument
@target_options
def explain(target: Target, name: str) -> int:
    """Explain why JOB was placed where it is, why it moved, or why it is pending.

    Shows the result for each node, and the node that came closest to fitting. For an autoscaled job, it also shows
    the metrics, the forecast's error, and the reasons for the current count and its latest changes.

    \b
    Examples:
      skerry explain web
    """
    response = call(target, lambda client: client.jobs.explain(name))
    if target.output == "json":
        print_json(response)
        return 0
    print_note(response.reason)
    note_provisional(response)
    if response.state not in TERMINAL_STATES and response.allocation is not None:
        _print_placement(response)
        if choice := response.drivers:
            _print_drivers(choice)
    if (status := response.autoscaling) and status.enabled:
        _print_autoscaling(status)
    return 0


def _print_placement(response: Explanation) -> None:
    if (nearest := response.nearest) and nearest.change not in response.reason:
        echo(f"nearest: {nearest.node}: {nearest.change}")
    if replaced := response.replaced:
        echo("\nmoved or restarted, newest first:")
        moves = [(row.allocation, row.source, row.destination, row.why) for row in replaced]
        print_table(("allocation", "from", "to", "why"), moves)
    rejected = [
        (row.node, row.filter, _format_amount_of(row.filter, row.need), _format_amount_of(row.filter, row.have))
        for row in response.nodes
        if row.filter
    ]
    if rejected:
        print()
        print_table(("node", "filter", "need", "have"), rejected)
    if response.scores:
        echo(f"\nnodes that fit {response.allocation}, best first by profile {response.profile}:")
        print_table(("node", "score", "parts"), [_score_row(row) for row in response.scores])
    if 0 < len(response.nodes) < (total := response.counts.get("nodes", 0)):
        print_note(f"each table has at most {len(response.nodes)} of the {total:,} nodes")
    if why := response.profile_reason:
        print_note(why)


def _format_amount_of(filter_name: str, amount: int | str | None) -> str:
    formatters = {"cpu": format_cpu, "memory": format_memory, "ephemeral-storage": format_memory}
    return formatters[filter_name](amount) if filter_name in formatters and isinstance(amount, int) else str(amount)


def _print_drivers(choice: DriverChoice) -> None:
    weight = choice.security_weight
    echo(f"\ndrivers on {choice.node}, scored as {weight:g} x security + {1 - weight:g} x performance:")
    rows = [
        [
            row.driver,
            row.isolation,
            row.security,
            row.start_ms and f"{row.start_ms} ms",
            row.memory_kib and f"{row.memory_kib / 1024:.2f} MiB",
            row.performance,
            row.score,
            "chosen" if row.driver == choice.chosen else "excluded" if row.excluded else "",
        ]
        for row in choice.table
    ]
    print_table(("driver", "isolation", "security", "start", "memory", "performance", "score", "result"), rows)
    for row in choice.table:
        if row.excluded:
            echo(f"  {row.driver}: {row.excluded}")


def _score_row(row: NodeScore) -> tuple[str, str, str]:
    texts = {name: f"{name} {value / row.of:.0%}" for name, value in row.parts.items()}
    texts |= {name: f"{texts.get(name, name)} ({value})" for name, value in row.values.items()}
    parts = ", ".join(texts.values())
    return row.node, f"{row.score / row.of:.1%}", parts

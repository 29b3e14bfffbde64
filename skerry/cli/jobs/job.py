"""``skerry job`` and ``skerry stop``: inspect, change and stop existing jobs."""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import msgspec

from cluster.config.quantities import duration
from scheduler.jobspec.earlier_forms import document_id
from scheduler.model.lifecycle import JobState
from scheduler.model.responses.jobs import (
    FieldChange,
    JobDetail,
    JobSummary,
    JobWriteResponse,
    MergeRecord,
)
from scheduler.model.responses.plan import JobPlan
from scheduler.model.types import REPLICAS_MAX
from skerry.cli.common import (
    Target,
    call,
    format_state,
    namespace_filter,
    note_provisional,
    print_allocations,
    print_containers,
    print_result,
    target_options,
    wait_options,
    watch_option,
)
from skerry.cli.completion import job_argument
from skerry.cli.jobs.formatting import (
    EPOCH,
    MICROSECOND,
    format_acceptance,
    format_rollout,
    format_timestamp,
    format_utc_time,
    format_waiting,
    print_decisions,
    print_warnings,
)
from skerry.cli.jobs.limits import check_limits, print_limits
from skerry.cli.jobs.manifests import (
    read_bundle,
    request_bodies,
)
from skerry.cli.jobs.wait import ALLOCATIONS_SHOWN, WaitRules, follow_submission, wait_for_job
from skerry.cli.output import (
    echo,
    format_age,
    format_network_rules,
    print_json,
    print_note,
    print_table,
    progress,
    spinner,
)
from skerry.client.client import Client
from skerry.client.transport import new_request_id
from skerry.errors import FAILED, NOT_PLACED, OK, UsageError

PLAN_ROWS_MAX = 100


def read_job_file(file: Path) -> dict[str, Any]:
    """Read and validate a file that holds exactly one job, and return what to submit. See `read_bundle`."""
    bundle = read_bundle([file])
    if len(bundle.jobs) != 1 or bundle.resources:
        raise UsageError(f"{file} must hold one job and nothing else", hint="use `skerry run` for several documents")
    [body] = request_bodies(bundle).values()
    return body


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
    print_warnings(response)
    return print_result(target, response, f"job {response.job}: stop {format_acceptance(response)}")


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
    # The exit code of --limits must cover every process, so that option also fetches all allocations.
    allocations_max = None if show_all or limits else ALLOCATIONS_SHOWN
    response = call(target, lambda client: client.jobs.get(name, limit=allocations_max))
    if response.next_token:
        progress(f"only the first {ALLOCATIONS_SHOWN} allocations are listed; pass --all to see all")
    checked = check_limits(response) if limits else {}
    exit_code = OK if all(kernel.equals_spec for kernel in checked.values()) else FAILED
    if target.output == "json":
        print_json(_with_kernel_limits(response, checked))
        return exit_code
    _print_summary(response, name)
    print()
    rollout = response.rollout
    is_updating = rollout is not None and (rollout.phase != "done" or rollout.updated < response.replicas)
    hide = () if is_updating else target.unless_wide("revision")
    print_allocations(target, response.allocations, hide, provisional_epoch=response.provisional_epoch)
    print_containers(response.allocations)
    for allocation in response.allocations:
        if failure := allocation.probe_failure:
            print_note(f"last probe failure of {allocation.id}: {failure}")
    if limits:
        print_limits(response, checked.values())
    return exit_code


def _with_kernel_limits(response: JobDetail, checked: Mapping[str, object]) -> dict[str, Any]:
    """Return a job as JSON, with the result of `check_limits` under ``kernel`` in each allocation and container."""
    document: dict[str, Any] = msgspec.to_builtins(response)
    for allocation in document["allocations"]:
        if allocation["id"] in checked:
            allocation["kernel"] = checked[allocation["id"]]
        for container in allocation.get("containers", ()):
            if kernel := checked.get(f"{allocation['id']}/{container['name']}"):
                container["kernel"] = kernel
    return document


def _print_summary(response: JobDetail, name: str) -> None:
    """Print a job's state, and a line for each feature that it uses. Suggested commands use `name` as it was typed."""
    echo(f"job {response.job}: {format_state(response.state, provisional=response.provisional)}")
    note_provisional(response)
    if lost := response.lost_edit:
        print_note(
            f"warning: a provisional {lost.subject} on {lost.replica} was not applied: {lost.reason}; "
            f"see `skerry job history {name}`"
        )
    if response.rollout and response.rollout.phase != "done":
        echo(format_rollout(response, response.rollout))
        if response.rollout.phase != "canary" and response.rollout.reason not in response.reason:
            echo(response.rollout.reason)
    if response.schedule:
        echo(_format_schedule(response))
    # The reason, which is printed below, may describe the deadline already.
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
    for text in format_waiting(response):
        echo(text)


def _show_version(target: Target, name: str, at_us: int) -> int:
    past = call(target, lambda client: client.jobs.get_at(name, at_us))
    lines = [
        f"job {past.job} at {format_timestamp(at_us)}: version {past.version}{', stopped' * past.stopped}",
        f"  since: {format_timestamp(past.timestamp_us)}",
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


def _format_schedule(response: JobDetail) -> str:
    runs = [f"runs at {response.schedule} ({response.time_zone})"]
    for when, time_ms in (("last due", response.last_run_ms), ("next", response.next_run_ms)):
        if time_ms:
            runs.append(f"{when} {format_utc_time(time_ms)}")
    if response.suspend:
        runs.append("suspended")
    lines = [", ".join(runs)]
    if response.overlapping_runs:
        lines.append(f"other active runs: {', '.join(response.overlapping_runs)}")
    if response.skipped_run_ms:
        lines.append(f"skipped the run of {format_utc_time(response.skipped_run_ms)}: {response.skipped_reason}")
    return "\n".join(lines)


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
    response = call(target, lambda client: client.jobs.plan(read_job_file(file)))
    if target.output == "json":
        print_json(response)
    else:
        _print_plan(response)
    for warning in response.warnings:
        progress(f"warning: {warning}")
    if response.code:
        return FAILED
    return NOT_PLACED if response.waiting or response.reason or response.truncated else OK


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
        echo(f"next run at {format_utc_time(due_ms)}{'; if it ran now:' if places or response.waiting else ''}")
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
    elif response.reason:
        echo(f"\n{response.reason}")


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
    body = read_job_file(file)
    request = request_id or new_request_id()

    async def update(client: Client) -> JobWriteResponse:
        current = await client.jobs.get(document_id(body), limit=1)
        response = await client.jobs.submit(body, request_id=request, expected_version=current.version)
        return await follow_submission(client, response, body, request, wait, wait_s)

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

    A service that is scaled down keeps its healthiest allocations, which may leave gaps in their indexes. StatefulSets,
    gangs, ordered jobs, batch jobs and jobs with a volume for each allocation lose their highest indexes instead.

    Submitting the job file again restores its number.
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
        print_warnings(response)
        if not wait:
            return response
        rules = WaitRules.of_job(await client.jobs.get(response.job, limit=1))
        return await wait_for_job(client, response, rules, request_id, wait_s)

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
        when = format_utc_time(revision.time_ms)
        changed = [f"rolled back from {revision.rolled_back_from}"] if revision.rolled_back_from else []
        changed += ["restarted"] * revision.restarted + [format_change(change) for change in revision.changes]
        rows.append([revision.version, when, "yes" if revision.stable else "", "; ".join(changed)])
    if rows:
        print_table(("version", "since", "stable", "change"), rows)
    else:
        echo(f"job {response.job} does not exist")
    print_decisions(response.scaling)
    _print_merges(response.merges, name)
    note_provisional(response)
    return 0


def _print_merges(merges: Sequence[MergeRecord], name: str) -> None:
    if merges:
        echo("\nmerge decisions, newest first:")
    for merge in merges:
        when = format_utc_time(merge.time_ms)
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

    During a rollout, the default is the last stable revision.
    The revision gets back the secrets, config maps and images that it ran with.

    \b
    Examples:
      skerry job rollback web
      skerry job rollback web --to 3
    """
    response = call(target, lambda client: client.jobs.rollback(name, version, request_id=request_id))
    print_warnings(response)
    return _print_job_result(target, response)


def _print_job_result(target: Target, response: JobWriteResponse, **json_fields: str) -> int:
    where = "provisional" if response.provisional else f"index {response.index}"
    outcome = "restart requested" if response.outcome == "restarted" else response.outcome
    text = f"job {response.job} version {response.version}, {where}: {outcome}"
    return print_result(target, msgspec.to_builtins(response) | json_fields, text)

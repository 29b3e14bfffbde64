"""``skerry run``: submit job files, Kubernetes manifests and Compose files."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click
import msgspec
from msgspec.structs import replace

from cluster.errors import NoQuorum, OutcomeUnknown, SkerryError
from cluster.serialization.encoding import without_defaults
from raft.errors import NotLeader
from scheduler.jobspec import resolve
from scheduler.jobspec.local_files import shared_paths
from scheduler.model.applications import Member
from scheduler.model.responses.applications import ApplyResponse, MemberChange
from scheduler.model.responses.jobs import (
    JobWriteResponse,
)
from skerry.cli.common import (
    Target,
    call,
    print_result,
    split_name,
    target_options,
    wait_options,
)
from skerry.cli.jobs.app import format_member_change
from skerry.cli.jobs.formatting import format_acceptance, format_timestamp, job_id
from skerry.cli.jobs.hooks import HOOK_TIMEOUT_S, Hooks
from skerry.cli.jobs.manifests import (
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
from skerry.cli.jobs.wait import follow_submission
from skerry.cli.output import (
    progress,
    spinner,
)
from skerry.client.client import Client
from skerry.client.resources.resource import split_job
from skerry.client.transport import new_request_id
from skerry.errors import UsageError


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
    by_name = {job_id(body): body for body in bodies}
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
        return await follow_submission(
            client, response, by_name[response.job], request, True, max(wait_s, HOOK_TIMEOUT_S)
        )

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
        return [await follow_submission(client, write, by_name[write.job], request, wait, wait_s) for write in writes]

    async def submit_all(client: Client) -> list[JobWriteResponse]:
        if atomic:
            committed = await client.jobs.submit_all(bodies, request_id=request, expected_versions=versions)
            progress(f"committed atomically at {format_timestamp(committed.timestamp_us)}")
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
    lines = [f"job {r.job} version {r.version} {format_acceptance(r)}: {r.state}" for r in responses]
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

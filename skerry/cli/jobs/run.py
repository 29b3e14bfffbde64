"""``skerry run``: submit job files, Kubernetes manifests and Compose files.

The files are read into a `Bundle`, which reaches the cluster in one of three ways:

- A single job is submitted by itself. Only this request can be accepted provisionally, without a quorum.
- With ``--atomic``, all jobs are committed in one log entry.
- Anything else is *applied*: the cluster checks all objects first, and then writes them. Helm hooks run before and
  after that.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import click
import msgspec
from msgspec.structs import replace

from cluster.errors import NoQuorum, OutcomeUnknown, SkerryError
from raft.errors import NotLeader
from scheduler.jobspec.local_files import shared_paths
from scheduler.jobspec.manifest import Bundle, Json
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
from skerry.cli.jobs.formatting import format_acceptance, format_timestamp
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
    request_bodies,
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
    # Compose services keep their files in local volumes, and only the cluster knows which of those exist, and where.
    if any(job.get("container_volume") for job in bundle.jobs):
        call(target, partial(check_file_copies, bundle=bundle))
        bundle.jobs = call(target, partial(order_by_shared_volumes, jobs=bundle.jobs))

    jobs = request_bodies(bundle)
    submission = _Submission(
        bundle=bundle,
        jobs=jobs,
        expected_versions=_expected_versions(conditions, list(jobs)),
        application=application_of(bundle, app_name),
        request_id=request_id or new_request_id(),
        may_be_retry=bool(request_id),
        prune=prune,
        adopt=adopt,
        dry_run=dry_run,
        atomic=atomic,
        wait=wait,
        wait_s=wait_s,
    )
    submission.check_options()
    if bundle.global_names:
        call(target, partial(check_global_names, bundle=bundle))
    submission.push_local_images(target)
    with spinner("waiting", shown=wait):
        responses = call(target, submission.submit)
    return submission.report(target, responses)


@dataclass(kw_only=True)
class _Submission:
    """The steps of one ``skerry run``. The attributes that are not listed are its options.

    Attributes:
        jobs: The request body of each job in `bundle`, including hooks, by job ID.
        expected_versions: The values of ``--if-version``, by job ID.
        may_be_retry: The user chose `request_id`, so an earlier run may have committed this request already.
        changes: What happened to each object. It stays empty unless the bundle is applied.
    """

    bundle: Bundle
    jobs: dict[str, Json]
    expected_versions: dict[str, int]
    application: str | None
    request_id: str
    may_be_retry: bool
    prune: bool
    adopt: bool
    dry_run: bool
    atomic: bool
    wait: bool
    wait_s: float
    changes: list[MemberChange] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._hooks = Hooks(self.bundle, self.jobs, self.application, adopt=self.adopt, wait_for=self._wait_for_hook)
        # Compose services whose profile is not active. They are not submitted, but must not be pruned either.
        self._inactive = [Member("job", *split_job(name)) for name in self.bundle.inactive_jobs]
        self._is_empty = not self.jobs and not self.bundle.resources
        # The endpoints for jobs know nothing of other objects, applications or dry runs.
        self._needs_apply = bool(self.bundle.resources or self.bundle.hooks or self.application or self.dry_run)

    def check_options(self) -> None:
        """Raise UsageError if the options do not suit the files, or if pruning could remove too much."""
        if self.atomic and (self._needs_apply or not self.jobs):
            hint = "leave out --atomic; everything is still checked before the first change"
            raise UsageError("--atomic takes one or more jobs, and nothing else", hint=hint)
        if (self.prune or self.adopt) and not self.application:
            raise UsageError(f"{'--prune' if self.prune else '--adopt'} needs an application", hint="pass --app NAME")
        if self.prune and self.bundle.prune_refusal:
            hint = "leave out --prune, or correct what `docker compose --profile '*' config` reports"
            raise UsageError(f"{self.bundle.prune_refusal}, so --prune cannot tell what to keep", hint=hint)
        if self.application and self._is_empty:  # a failed `helm template` must not prune everything
            hint = f"to remove everything, run `skerry app rm {self.application}`"
            raise UsageError("the files define nothing", hint=hint)
        if self.prune and not self._hooks.other_jobs() and not self._hooks.other_resources():
            hint = "pass all files of the application when you prune"
            raise UsageError("the files define only Helm hooks", hint=hint)

    def push_local_images(self, target: Target) -> None:
        """Build and push the images that come from this machine, and write their digests into `jobs`."""
        bodies = list(self.jobs.values())
        # Under `docker/skerry`, any image may be one that only the host's Docker has.
        may_use_host_images = shared_paths() and any(body.get("image") for body in bodies)
        if not self.bundle.builds and not may_use_host_images:
            return
        if self.dry_run:
            progress("warning: --dry-run pushes no image, so the jobs with a local image are listed as changed")
            return
        # A push moves a tag that other jobs may use, so first make sure that the cluster would accept the files.
        call(target, partial(self._apply, preflight=True))
        build_images(self.bundle.builds, bodies, target.directory)

    async def submit(self, client: Client) -> list[JobWriteResponse]:
        """Send everything to the cluster, wait if asked to, and return the response for each job."""
        if self.atomic:
            return await self._submit_atomically(client)
        if self._is_empty or (len(self.jobs) == 1 and not self._needs_apply):
            return await self._submit_one_by_one(client)

        if self.bundle.hooks and not self.dry_run:
            # The preflight tells an installation from an upgrade, and keeps hooks from running for invalid files.
            preview = await self._apply(client, preflight=True)
            self._hooks.choose(preview.changes)
            await self._hooks.run(client, "pre")
        try:
            applied = await self._apply(client)
        except SkerryError as error:
            may_lack_quorum = error.code in (NoQuorum.code, NotLeader.code, OutcomeUnknown.code)
            all_available = all(body.get("consistency") == "available" for body in self.jobs.values())
            if self._needs_apply or not (may_lack_quorum and all_available):
                raise
            # Applying needs a quorum, but a replica without one still accepts single available jobs provisionally.
            progress("warning: without a quorum, the jobs cannot be checked together; submitting them one by one")
            return await self._submit_one_by_one(client)
        self._record_changes(applied)
        if self.dry_run:
            return []

        responses = await self._follow(client, applied.jobs)
        if self.wait:
            await self._prune_after_rollout(client, applied.application_index)
        await self._hooks.run(client, "post")
        self.changes += self._hooks.changes
        return [*responses, *self._hooks.responses]

    def report(self, target: Target, responses: list[JobWriteResponse]) -> int:
        """Print the result as text or JSON, and return the exit code."""
        if self.dry_run:
            lines = [*map(format_member_change, self.changes), "dry run: nothing was changed"]
        else:
            lines = [
                f"job {response.job} version {response.version} {format_acceptance(response)}: {response.state}"
                for response in responses
            ]
        is_single_job = len(responses) == 1 and not self.atomic
        result = msgspec.to_builtins(responses[0] if is_single_job else {"jobs": responses})
        if self.changes:
            result |= {"application": self.application, "changes": msgspec.to_builtins(self.changes)}
        return print_result(target, result | {"request_id": self.request_id}, "\n".join(lines) or "no jobs to submit")

    async def _submit_atomically(self, client: Client) -> list[JobWriteResponse]:
        committed = await client.jobs.submit_all(
            list(self.jobs.values()), request_id=self.request_id, expected_versions=self.expected_versions
        )
        progress(f"committed atomically at {format_timestamp(committed.timestamp_us)}")
        return await self._follow(client, committed.jobs)

    async def _submit_one_by_one(self, client: Client) -> list[JobWriteResponse]:
        responses = []
        for name, body in self.jobs.items():
            version = self.expected_versions.get(name)
            responses.append(await client.jobs.submit(body, request_id=self.request_id, expected_version=version))
        return await self._follow(client, responses)

    async def _apply(self, client: Client, *, preflight: bool = False) -> ApplyResponse:
        """Apply the bundle. A `preflight` is a dry run before a step that cannot be undone, such as a hook."""
        only_check = self.dry_run or preflight
        if only_check:
            jobs, resources = self.jobs, self.bundle.resources
        else:  # `Hooks.run` applies each hook by itself
            jobs, resources = self._hooks.other_jobs(), self._hooks.other_resources()
        if not jobs and not resources:
            return ApplyResponse(application_index=0, changes=[], jobs=[], warnings=[])

        versions = {name: version for name, version in self.expected_versions.items() if name in jobs}
        # Before a build the jobs have no digests, so a preflight differs from the real request and has its own ID.
        # The cluster then cannot recognise a retry, and would reject the versions that the first try has advanced.
        if preflight and self.may_be_retry:
            versions = {}
        try:
            return await client.applications.apply(
                jobs=list(jobs.values()),
                **documents_of(resources),
                application=self.application,
                prune=self.prune,
                keep=[*self._inactive, *self._hooks.members],
                adopt=self.adopt,
                dry_run=only_check,
                request_id=new_request_id() if preflight else self.request_id,
                expected_versions=versions,
            )
        except SkerryError as error:
            add_file(error, self.bundle)
            raise

    def _record_changes(self, applied: ApplyResponse) -> None:
        """Fill in `changes`, and print the warnings and changes that `report` does not cover."""
        # A dry run lists the hooks that would run. In a real run, they record their own changes.
        changes = self._hooks.choose(applied.changes) if self.dry_run else self._hooks.without_hooks(applied.changes)
        for change in changes:
            is_inactive = change.outcome == "kept" and change.member in self._inactive
            self.changes.append(replace(change, reason="its profile is not active") if is_inactive else change)
        for warning in applied.warnings:
            progress(f"warning: {warning}")
        if not self.dry_run:
            _print_changes(
                [change for change in self.changes if change.member.kind != "job" or change.member.id not in self.jobs]
            )

    async def _prune_after_rollout(self, client: Client, application_index: int) -> None:
        """Prune the secrets and config maps that had to be kept, because the revisions that used them may be gone now.

        `application_index` makes the removal conditional, in case someone has applied the application meanwhile.
        """
        kept = [
            change.member
            for change in self.changes
            if change.outcome == "kept" and change.member.kind in ("secret", "config-map")
        ]
        if not kept or not self.application:
            return
        namespace, name = split_name(self.application)
        pruned = await client.applications.remove(namespace, name, only=kept, expected_index=application_index)
        removed = {change.member: change for change in pruned.changes if change.outcome == "removed"}
        _print_changes(list(removed.values()))
        self.changes = [removed.get(change.member, change) for change in self.changes]

    async def _follow(self, client: Client, writes: Sequence[JobWriteResponse]) -> list[JobWriteResponse]:
        """Follow each job in turn. Jobs may need each other to become ready, so all must have been submitted."""
        return [
            await follow_submission(client, write, self.jobs[write.job], self.request_id, self.wait, self.wait_s)
            for write in writes
        ]

    async def _wait_for_hook(self, client: Client, write: JobWriteResponse) -> JobWriteResponse:
        wait_s = max(self.wait_s, HOOK_TIMEOUT_S)
        return await follow_submission(client, write, self.jobs[write.job], self.request_id, wait=True, wait_s=wait_s)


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

"""Run the Helm hooks of a ``skerry run``, one at a time, before and after its other objects are applied.

``depends_on`` would need no waiting client. But it only delays the first start of a job: on an upgrade, the new
revisions and config maps would not wait for the migration, and a finished Job would not run again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from cluster.errors import SkerryError
from scheduler.jobspec.kubernetes.hooks import hooks_for, is_awaited
from scheduler.jobspec.manifest import Bundle, Hook, Json, Resource
from scheduler.model.applications import Member
from scheduler.model.responses.applications import MemberChange
from scheduler.model.responses.jobs import JobWriteResponse
from skerry.cli.jobs.manifests import API_KINDS, add_file, documents_of
from skerry.cli.output import progress
from skerry.client.client import Client
from skerry.errors import ApiError

HOOK_TIMEOUT_S: Final = 300.0
"""Helm's default."""


@dataclass
class Hooks:
    """The hooks of one run.

    Attributes:
        bodies: All jobs of the bundle as they are submitted, by ID.
        wait_for: Waits until a submitted job is complete, and raises SkerryError if it is not.
    """

    bundle: Bundle
    bodies: dict[str, Json]
    application: str | None
    adopt: bool
    wait_for: Callable[[Client, JobWriteResponse], Awaitable[JobWriteResponse]]
    action: str = "install"
    changes: list[MemberChange] = field(default_factory=list)
    responses: list[JobWriteResponse] = field(default_factory=list)

    @property
    def members(self) -> list[Member]:
        """The objects of all hooks. Pruning leaves them alone, also those that do not run this time."""
        return [member for hook in self.bundle.hooks for member in _members(hook)]

    def other_jobs(self) -> dict[str, Json]:
        """Return the jobs that are not hooks, by ID."""
        hooks = {member.id for member in self.members if member.kind == "job"}
        return {name: body for name, body in self.bodies.items() if name not in hooks}

    def other_resources(self) -> list[Resource]:
        """Return the resources that are not hooks."""
        hooks = set(self.members)
        return [resource for resource in self.bundle.resources if _member(resource) not in hooks]

    def without_hooks(self, changes: Sequence[MemberChange]) -> list[MemberChange]:
        """Return the changes to objects that are not hooks."""
        hooks = set(self.members)
        return [change for change in changes if change.member not in hooks]

    def choose(self, checked: Sequence[MemberChange]) -> list[MemberChange]:
        """Decide from a dry run whether this is an upgrade. Return its changes, without the hooks that are skipped."""
        if any(change.outcome in ("replaced", "unchanged") for change in self.without_hooks(checked)):
            self.action = "upgrade"
        due = [*hooks_for(self.bundle, f"pre-{self.action}"), *hooks_for(self.bundle, f"post-{self.action}")]
        skipped = [member for hook in self.bundle.hooks if hook not in due for member in _members(hook)]
        for member in skipped:
            progress(f"{member}: skipped, because it is not a pre-{self.action} or post-{self.action} hook")
        if due:
            progress(f"hooks to run: {', '.join(hook.name for hook in due)}")
        return [change for change in checked if change.member not in skipped]

    async def run(self, client: Client, when: str) -> None:
        """Apply the ``pre`` or ``post`` hooks, and wait for each Job. Raises SkerryError at the first that fails."""
        event = f"{when}-{self.action}"
        for hook in hooks_for(self.bundle, event):
            progress(f"running the {event} hook {hook.name}")
            try:
                await self._run(client, hook)
            except SkerryError as error:
                add_file(error, self.bundle)
                others = "the other objects were not applied" if when == "pre" else "no later hook was run"
                error.message = f"{event} hook {hook.name}: {error.message}; {others}"
                raise

    async def _run(self, client: Client, hook: Hook) -> None:
        names = [_job(job).id for job in hook.jobs]
        for name in names:
            # Helm deletes the previous Job. An active one is left running, so that a timeout can be retried safely.
            if await _state(client, name) in ("complete", "failed"):
                await client.jobs.stop(name)
        applied = await client.applications.apply(
            jobs=[self.bodies[name] for name in names],
            **documents_of(hook.resources),
            application=self.application,
            adopt=self.adopt,
        )
        self.changes += [change for change in applied.changes if change.outcome != "orphaned"]
        for job, response in zip(hook.jobs, applied.jobs, strict=True):
            self.responses.append(await self.wait_for(client, response) if is_awaited(job) else response)


async def _state(client: Client, job: str) -> str:
    """Return a job's state, or "" if it does not exist."""
    try:
        return (await client.jobs.get(job, limit=1)).state
    except ApiError as error:
        if error.code != "no-such-job":
            raise
        return ""


def _members(hook: Hook) -> list[Member]:
    return [*map(_job, hook.jobs), *map(_member, hook.resources)]


def _job(job: Json) -> Member:
    return Member("job", job.get("namespace", "default"), job["name"])


def _member(resource: Resource) -> Member:
    return Member(API_KINDS[resource.kind], resource.namespace, resource.name)

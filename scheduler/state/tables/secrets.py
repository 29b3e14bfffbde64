"""The table of secrets and config maps, and the commands that change it. Nothing here decrypts."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from scheduler.engine.rules.resources import Amounts
from scheduler.model.commands import PutObject, RemoveObject
from scheduler.model.secrets import Kind, describe, needs_of, unmet
from scheduler.model.types import Workload
from scheduler.state.pages import Section
from scheduler.state.results import ObjectResult
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.usage import ChargedRows, LimitUsage

JOBS_NAMED_MAX = 3


class ObjectRow(Struct, frozen=True, gc=False, array_like=True):
    """A secret or config map. See `PutObject` for `keys` and `payload`."""

    kind: Kind
    namespace: str
    name: str
    keys: tuple[str, ...]
    payload: bytes
    version: int
    index: int
    """The log index of the last change."""
    updated_ms: int

    @property
    def size_bytes(self) -> int:
        """What the object counts against the limit ``object-bytes``."""
        return len(self.payload) + sum(map(len, self.keys))

    def charge(self) -> tuple[str, Amounts]:
        """Return the namespace, and what the object counts against the limits."""
        return self.namespace, {"objects": 1, "object-bytes": self.size_bytes}


class ObjectTable:
    """All secrets and config maps."""

    def __init__(self, usage: LimitUsage) -> None:
        self.named: ChargedRows[ObjectRow] = ChargedRows(
            ObjectRow, lambda row: _id(row.kind, row.namespace, row.name), usage, ObjectRow.charge
        )

    def get(self, kind: Kind, namespace: str, name: str) -> ObjectRow | None:
        """Return an object, if it exists."""
        return self.named.get(_id(kind, namespace, name))

    def missing(self, workload: Workload) -> list[str]:
        """Describe each object that keeps the workload from starting because it, or one of its keys, is missing."""
        reasons = []
        for (kind, name), needs in needs_of(workload.task).items():
            row = self.get(kind, workload.namespace, name)
            reasons.append(unmet(workload.namespace, needs, None if row is None else row.keys))
        return [reason for reason in reasons if reason]

    def rebuild(self) -> None:
        """Rebuild the derived data after loading."""
        self.named.rebuild()

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"objects/rows": self.named.rows}


def _id(kind: Kind, namespace: str, name: str) -> str:
    return f"{kind} {namespace}/{name}"


def users(
    jobs: JobTable, namespace: str = "", among: Iterable[JobRecord] | None = None
) -> dict[tuple[Kind, str, str], list[str]]:
    """Return the sorted IDs of the live jobs that refer to each (kind, namespace, name). "" means all namespaces.

    During a rollout, a job also needs the objects of the revisions back to the last stable one: they may still run, and
    a rollback may return to them. `among` limits the search to some jobs.
    """
    found: dict[tuple[Kind, str, str], list[str]] = {}
    for job in jobs if among is None else among:
        if namespace in ("", job.namespace) and not job.stopped and job.number not in jobs.finished:
            needs = list(needs_of(job.spec.workload.task))
            for revision in reversed(jobs.revisions.get(job.number) or ()) if job.status.rolling_out else ():
                needs += needs_of(revision.spec.workload.task)
                if revision.stable:
                    break
            for kind, name in dict.fromkeys(needs):
                found.setdefault((kind, job.namespace, name), []).append(job.id)
    return {key: sorted(ids) for key, ids in found.items()}


def put(table: ObjectTable, index: int, command: PutObject) -> ObjectResult:
    """Create or replace an object, unless it has changed since the proposer read it."""
    key = command.kind, command.namespace, command.name
    old = table.get(*key)
    if (old.index if old else 0) != command.previous_index:
        message = f"{describe(*key)} was changed at the same time"
        return ObjectResult(index=index, code="version-conflict", message=message, hint="retry")
    row = ObjectRow(*key, command.keys, command.payload, old.version + 1 if old else 1, index, command.time_ms)
    if excess := table.named.excess(row):
        return ObjectResult(index=index, **excess.error())
    table.named.put(row)
    return _changed(index, row, "replaced" if old else "created")


def remove(table: ObjectTable, jobs: JobTable, index: int, command: RemoveObject) -> ObjectResult:
    """Remove an object, unless a live job refers to it and the command is not forced."""
    key = command.kind, command.namespace, command.name
    row = table.get(*key)
    if row is None:
        message, hint = f"there is no {describe(*key)}", f"see `skerry {command.kind} ls`"
        return ObjectResult(index=index, code="no-such-object", message=message, hint=hint)
    if not command.force and (ids := users(jobs, command.namespace).get(key)):
        more = f" and {len(ids) - JOBS_NAMED_MAX} more" if len(ids) > JOBS_NAMED_MAX else ""
        return ObjectResult(
            index=index,
            code="in-use",
            message=f"{describe(*key)} is used by {', '.join(ids[:JOBS_NAMED_MAX])}{more}",
            hint="stop or change these jobs first, or pass --force; their next attempts would then wait for it",
        )
    table.named.remove(_id(*key))
    return _changed(index, row, "removed")


def _changed(index: int, row: ObjectRow, outcome: str) -> ObjectResult:
    fields = {"do": outcome, "index": index, "type": row.kind, "object": f"{row.namespace}/{row.name}"}
    return ObjectResult(index=index, version=row.version, outcome=outcome, changes=(("object", fields),))

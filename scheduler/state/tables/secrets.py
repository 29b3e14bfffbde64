"""The table of secrets and config maps, and the commands that change it. Nothing here decrypts.

A version that a put replaces is kept as an *old version* for as long as a retained revision pins it. Old versions have
a limit of their own. If they shared the current versions' limit, a namespace that is full could not correct a value.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.resources import Amounts
from scheduler.model.commands import PutObject, ReencryptSecret, RemoveObject
from scheduler.model.pins import ABSENT, ObjectPin
from scheduler.model.secrets import SECRET, Kind, describe, needs_of, unmet
from scheduler.model.types import ResolvedJob
from scheduler.state.pages import Section
from scheduler.state.results import ObjectResult
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.usage import ChargedRows, Excess, LimitUsage

JOBS_NAMED_MAX = 3
OLD_BYTES = "old-object-bytes"
OLD_ROW_BYTES = 512
"""What an old version counts in addition to its values, so that its limit also bounds their number."""


class ObjectRow(Struct, frozen=True, gc=False, array_like=True):
    """A version of a secret or config map. See `PutObject` for `keys` and `payload`."""

    kind: Kind
    namespace: str
    name: str
    keys: tuple[str, ...]
    payload: bytes
    version: int
    index: int
    """The log index that wrote this version."""
    updated_ms: int
    immutable: bool = False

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
        self.old: ChargedRows[ObjectRow] = ChargedRows(ObjectRow, lambda row: str(row.index), usage, _old_charge)
        self._old_in: dict[str, dict[int, ObjectRow]] = {}
        """Derived: the old versions by namespace and index."""

    def get(self, kind: Kind, namespace: str, name: str) -> ObjectRow | None:
        """Return an object, if it exists."""
        return self.named.get(_id(kind, namespace, name))

    def version(self, namespace: str, pin: ObjectPin) -> ObjectRow | None:
        """Return the version that a pin names, if it is stored."""
        row = self.get(pin.kind, namespace, pin.name)
        if row is not None and row.index != pin.index:
            row = self._old_in.get(namespace, {}).get(pin.index)
        return row if row is not None and (row.kind, row.name) == (pin.kind, pin.name) else None

    def is_pinned(self, namespace: str, pin: ObjectPin) -> bool:
        """Return whether a pin is in force. It is not before it is set, and after its version has been deleted."""
        return pin.index == ABSENT or self.version(namespace, pin) is not None

    def old_in(self, namespace: str) -> list[ObjectRow]:
        """Return the old versions of a namespace, oldest first."""
        return sorted(self._old_in.get(namespace, {}).values(), key=lambda row: row.index)

    def old_of(self, kind: Kind, namespace: str, name: str) -> list[ObjectRow]:
        """Return the old versions of an object, oldest first."""
        return [row for row in self.old_in(namespace) if (row.kind, row.name) == (kind, name)]

    def stored(self) -> Iterator[ObjectRow]:
        """Yield all current and old versions."""
        return (row for table in (self.named, self.old) for _, row in table.rows.items())

    def keep_old(self, row: ObjectRow) -> None:
        """Add or replace an old version."""
        self.old.put(row)
        self._old_in.setdefault(row.namespace, {})[row.index] = row

    def drop_old(self, indexes: Iterable[int]) -> None:
        """Delete the old versions with these indexes. Other indexes are ignored."""
        for index in indexes:
            if (row := self.old.get(str(index))) is not None:
                self.old.remove(str(index))
                del self._old_in[row.namespace][index]
                if not self._old_in[row.namespace]:
                    del self._old_in[row.namespace]

    def missing(self, spec: ResolvedJob) -> list[str]:
        """Describe each object that keeps a revision from starting because it, or one of its keys, is missing."""
        namespace, reasons = spec.workload.namespace, []
        pinned = [(pin.kind, pin.name) for pin in spec.pins.objects if self.is_pinned(namespace, pin)]
        for (kind, name), needs in needs_of(spec.workload.task).items():
            if (kind, name) not in pinned:
                row = self.get(kind, namespace, name)
                reasons.append(unmet(namespace, needs, None if row is None else row.keys))
        return [reason for reason in reasons if reason]

    def rebuild(self) -> None:
        """Rebuild the derived data after loading."""
        self.named.rebuild()
        self.old.rebuild()
        for row in self.old:
            self._old_in.setdefault(row.namespace, {})[row.index] = row

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"objects/rows": self.named.rows, "objects/old": self.old.rows}


def _old_bytes(row: ObjectRow) -> int:
    return row.size_bytes + OLD_ROW_BYTES


def _old_charge(row: ObjectRow) -> tuple[str, Amounts]:
    return row.namespace, {OLD_BYTES: _old_bytes(row)}


def _id(kind: Kind, namespace: str, name: str) -> str:
    return f"{kind} {namespace}/{name}"


def users(
    jobs: JobTable, namespace: str = "", among: Iterable[JobRecord] | None = None
) -> dict[tuple[Kind, str, str], list[str]]:
    """Return the sorted IDs of the live jobs that refer to each (kind, namespace, name). "" means all namespaces.

    A job needs the objects of all its `JobTable.active_specs`. `among` limits the search to some jobs.
    """
    found: dict[tuple[Kind, str, str], list[str]] = {}
    for job in jobs if among is None else among:
        if namespace in ("", job.namespace) and not job.stopped and job.number not in jobs.finished:
            specs = jobs.active_specs(job)  # their pins name each object once, however many of its keys they use
            needs = [(pin.kind, pin.name) for spec in specs for pin in spec.pins.objects]
            needs += [(SECRET, secret.name) for spec in specs for secret in spec.workload.task.image_pull_secrets]
            for kind, name in dict.fromkeys(needs):
                found.setdefault((kind, job.namespace, name), []).append(job.id)
    return {key: sorted(ids) for key, ids in found.items()}


def put(table: ObjectTable, jobs: JobTable, index: int, command: PutObject) -> ObjectResult:
    """Create or replace an object, unless it has changed since the proposer read it."""
    key = command.kind, command.namespace, command.name
    old = table.get(*key)
    if (old.index if old else 0) != command.previous_index:
        message = f"{describe(*key)} was changed at the same time"
        return ObjectResult(index=index, code="version-conflict", message=message, hint="retry")
    version = old.version + 1 if old else 1
    row = ObjectRow(*key, command.keys, command.payload, version, index, command.time_ms, command.immutable)
    if excess := table.named.excess(row):
        return ObjectResult(index=index, **excess.error())
    if old is not None and old.index in jobs.pinned and (excess := _retire(table, jobs, old)):
        return ObjectResult(index=index, **excess.error())
    table.named.put(row)
    return _changed(index, row, "replaced" if old else "created")


def _retire(table: ObjectTable, jobs: JobTable, row: ObjectRow) -> Excess | None:
    """Keep a pinned version that is being replaced. If it is needed and has no room, return why and change nothing.

    The namespace's versions that only the history of a job pins make room, oldest first.
    """
    excess = table.old.excess(row)
    growth, evicted = _old_bytes(row), []
    for old_version in table.old_in(row.namespace) if excess else ():
        if old_version.index not in jobs.needed:
            evicted.append(old_version.index)
            growth -= _old_bytes(old_version)
            if (excess := table.old.usage.excess(row.namespace, {OLD_BYTES: growth})) is None:
                break
    if excess:
        return excess if row.index in jobs.needed else None
    table.drop_old(evicted)
    table.keep_old(row)
    return None


def drop_released(table: ObjectTable, jobs: JobTable) -> None:
    """Delete the old versions that lost their last pin during a command, and did not get another."""
    table.drop_old([index for index in jobs.released if index not in jobs.pinned])
    jobs.released.clear()


def reencrypt(table: ObjectTable, index: int, command: ReencryptSecret) -> ObjectResult:
    """Replace the payload of a version that is still stored. It keeps its index, so its pins stay in force."""
    row = table.version(command.namespace, ObjectPin(SECRET, command.name, command.index))
    if row is None or len(command.payload) != len(row.payload):  # the same values always have the same size
        return ObjectResult(index=index, outcome="unchanged")
    if str(row.index) in table.old:
        table.keep_old(replace(row, payload=command.payload))
    else:
        table.named.put(replace(row, payload=command.payload))
    return _changed(index, row, "re-encrypted")


def remove(table: ObjectTable, jobs: JobTable, index: int, command: RemoveObject) -> ObjectResult:
    """Remove an object and its old versions, unless a live job refers to it and the command is not forced."""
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
    table.drop_old([old_version.index for old_version in table.old_of(*key)])
    return _changed(index, row, "removed")


def _changed(index: int, row: ObjectRow, outcome: str) -> ObjectResult:
    fields = {"do": outcome, "index": index, "type": row.kind, "object": f"{row.namespace}/{row.name}"}
    return ObjectResult(index=index, version=row.version, outcome=outcome, changes=(("object", fields),))

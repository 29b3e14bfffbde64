"""Endpoints for secrets and config maps. Only the route that ends in ``/values`` returns values."""

from __future__ import annotations

import asyncio
import re
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import asdict

from cluster.errors import BadRequest, SkerryError
from cluster.http.server import Call
from scheduler.api.common import NAMES_LISTED_MAX, READ_S, WRITE_S, Services, read_page, visible
from scheduler.api.security.access import check_existing_job
from scheduler.encryption import key_id_of
from scheduler.errors import ObjectImmutable, ObjectNotFound
from scheduler.model.commands import KeepObject, PutObject, ReencryptSecret, RemoveObject
from scheduler.model.containers.task import KEYS_MAX, NAME_PATTERN, DataKey, ObjectName
from scheduler.model.limits import OBJECT_BYTES_MAX
from scheduler.model.responses.secrets import (
    ObjectList,
    ObjectPutResponse,
    ObjectRemovedResponse,
    ObjectResponse,
    ObjectSummary,
    ObjectValuesResponse,
)
from scheduler.model.secrets import SECRET, Kind, Values, describe, needs_of
from scheduler.model.types import ResolvedJob, job_id
from scheduler.state.apply.jobs import pinning
from scheduler.state.apply.jobs.job_lifecycle import submitted_spec
from scheduler.state.store import StateStore
from scheduler.state.tables.secrets import ObjectRow, users

JOBS_PER_CHUNK = 1000
PUT_ATTEMPTS = 3


class PutObjectRequest(Struct, forbid_unknown_fields=True):
    """Request to create a secret or config map, or to replace all its values."""

    data: Annotated[dict[str, bytes], Meta(max_length=KEYS_MAX)]
    """The values in base64, by key."""
    immutable: bool = False
    """Refuse other values until the object is removed."""


class RemoveObjectRequest(Struct, forbid_unknown_fields=True):
    """Request to remove a secret or config map."""

    force: bool = False
    """Remove it even if a live job uses it."""


class ObjectHandlers:
    """Handlers for `/v1/secrets` or `/v1/config-maps`, depending on `kind`."""

    def __init__(self, services: Services, kind: Kind) -> None:
        self._services = services
        self._kind = kind

    async def ls(self, call: Call) -> ObjectList:
        """List the objects without their values."""
        await self._services.read_barrier(call.query)
        state, namespace = self._services.state, call.query.namespace
        index, used = state.index, await self._users(namespace)
        rows = {f"{row.namespace}/{row.name}": row for row in state.store.objects.named if row.kind == self._kind}
        page = await read_page(call.query, "items", visible(call, rows), lambda name: _summary(rows[name], used))
        return ObjectList(index=index, items=page.items, next_token=page.next_token)

    async def show(self, call: Call) -> ObjectResponse:
        """Show one object without its values."""
        row = await self._read(call)
        index = self._services.state.index
        return ObjectResponse(**asdict(_summary(row, await self._users(row.namespace))), index=index)

    async def values(self, call: Call) -> ObjectValuesResponse:
        """Return the values of one object in base64."""
        row = await self._read(call)
        data = self._services.keyring.decode(row.kind, row.namespace, row.name, row.payload)
        return ObjectValuesResponse(namespace=row.namespace, name=row.name, version=row.version, data=data)

    async def put(self, call: Call) -> ObjectPutResponse:
        """Create or replace an object.

        The command is conditional on the version that was read, so a delayed duplicate cannot undo a later write.
        All stored versions of a secret are encrypted with the first key afterwards, which is how keys are rotated.
        """
        services, key = self._services, self._key(call)
        await self.check_users(call, key)
        for remaining in reversed(range(PUT_ATTEMPTS)):
            await services.proposer.barrier(timeout_s=READ_S)
            old = services.state.store.objects.get(*key)
            rotations, command = self.commands_to_put(key, call.body)
            for rotation in rotations:
                await services.write(rotation)
            if isinstance(command, KeepObject):
                assert old is not None, "only an existing object is kept"
                return await self._written(key, old.version, old.index, "re-encrypted" if rotations else "unchanged")
            applied = await services.proposer.propose(command, timeout_s=WRITE_S)
            if applied.result.code != "version-conflict" or not remaining:
                break
        result = applied.checked_result()
        return await self._written(key, result.version, result.index, result.outcome)

    def commands_to_put(
        self, key: tuple[Kind, str, str], request: PutObjectRequest
    ) -> tuple[list[ReencryptSecret], PutObject | KeepObject]:
        """Return the commands that rotate an object's encryption key, and the one that gives it these values.

        Raises:
            BadRequest: The values are invalid.
            ObjectImmutable: The object has other values, and is immutable.
            SecretsKeyError: This replica lacks a key.
        """
        keyring, table, data = self._services.keyring, self._services.state.store.objects, _checked(request.data)
        if self._kind == SECRET:  # a replica with another key would write a secret that no other can read
            stored = (row for row in table.stored() if row.kind == SECRET)
            keyring.check_covers((row.namespace, row.name, row.payload) for row in stored)
        old, payload = table.get(*key), keyring.encode(*key, data)
        versions = [*table.old_of(*key), old] if old is not None and self._kind == SECRET else []
        rotations = [
            ReencryptSecret(row.namespace, row.name, row.index, keyring.encode(*key, keyring.decode(*key, row.payload)))
            for row in versions
            if key_id_of(row.payload) != key_id_of(payload)
        ]
        is_same = old is not None and keyring.decode(*key, old.payload) == data
        if old is not None and is_same and (old.immutable or not request.immutable):
            return rotations, KeepObject(*key, old.index)
        if old is not None and old.immutable:
            hint = f"use another name, or remove it first with `skerry {self._kind} rm`"
            raise ObjectImmutable(f"{describe(*key)} is immutable, and has other values", hint=hint)
        previous_index, now_ms = old.index if old else 0, self._services.wall_ms()
        return rotations, PutObject(*key, tuple(sorted(data)), payload, previous_index, now_ms, request.immutable)

    async def remove(self, call: Call) -> ObjectRemovedResponse:
        """Remove an object and its old versions. Running workloads keep the values that they require."""
        key = self._key(call)
        await self.check_users(call, key)
        command = RemoveObject(*key, call.body.force, self._services.wall_ms())
        return ObjectRemovedResponse(namespace=key[1], name=key[2], **await self._services.write(command))

    async def _users(self, namespace: str) -> dict[tuple[Kind, str, str], list[str]]:
        """Like `users`, but yield to the event loop if there are many jobs."""
        table, found = self._services.state.store.jobs, dict[tuple[Kind, str, str], list[str]]()
        jobs = [job for job in table if namespace in ("", job.namespace)]
        for first in range(0, len(jobs), JOBS_PER_CHUNK):
            if first:
                await asyncio.sleep(0)
            for key, ids in users(table, namespace, jobs[first : first + JOBS_PER_CHUNK]).items():
                found.setdefault(key, []).extend(ids)
        return {key: sorted(ids) for key, ids in found.items()}

    async def check_users(self, call: Call, key: tuple[Kind, str, str]) -> None:
        """Require the permissions of the jobs that use the object, because its values may decide what they run."""
        for job in (await self._users(key[1])).get(key, []):
            check_existing_job(call.caller, self._services.state.store, job)

    async def _written(self, key: tuple[Kind, str, str], version: int, index: int, outcome: str) -> ObjectPutResponse:
        _, namespace, name = key
        used_by = (await self._users(namespace)).get(key, [])
        return ObjectPutResponse(
            namespace=namespace,
            name=name,
            version=version,
            index=index,
            outcome=outcome,
            used_by=used_by[:NAMES_LISTED_MAX],
            used_by_omitted=_omitted(used_by),
            outdated=[job for job in used_by[:NAMES_LISTED_MAX] if self._pins_another(job, key, index)],
        )

    def _pins_another(self, name: str, key: tuple[Kind, str, str], index: int) -> bool:
        """Return whether a job needs a restart to get the version of an object that `index` wrote."""
        store = self._services.state.store
        job = store.jobs.get(name)
        pin = None if job is None else job.spec.pins.object(key[0], key[2])
        return pin is not None and pin.index != index and store.objects.is_pinned(key[1], pin)

    async def _read(self, call: Call) -> ObjectRow:
        key = self._key(call)
        await self._services.read_barrier(call.query)
        row = self._services.state.store.objects.get(*key)
        if row is None:
            raise ObjectNotFound(f"there is no {describe(*key)}", hint=f"see `skerry {self._kind} ls`")
        return row

    def _key(self, call: Call) -> tuple[Kind, str, str]:
        """Return (kind, namespace, name). The error omits the input, which may be a misplaced value."""
        namespace, name = call.path["namespace"], call.path["name"]
        if not (re.fullmatch(NAME_PATTERN, namespace) and _is_valid(name, ObjectName)):
            raise BadRequest(
                "the namespace or the name is not valid",
                hint="use lowercase letters, digits and -; a name may also contain dots and has at most 128 characters",
            )
        return self._kind, namespace, name


async def object_warnings(services: Services, spec: ResolvedJob) -> tuple[str, ...]:
    """Warn about each secret or config map that a submitted job waits for, or whose change it does not apply."""
    if not _warnings(services.state.store, spec):
        return ()
    try:
        await services.proposer.barrier(timeout_s=READ_S)  # this replica may not have applied a recent put
    except SkerryError:
        return ()
    return _warnings(services.state.store, spec)


def _warnings(store: StateStore, spec: ResolvedJob) -> tuple[str, ...]:
    if not needs_of(spec.workload.task):
        return ()
    name = job_id(spec.workload.namespace, spec.workload.job)
    spec = submitted_spec(store, store.jobs.get(name), spec)
    return (
        *(f"{why}; allocations wait until it is put" for why in store.objects.missing(spec)),
        *(
            f"{reference} has changed; `skerry job restart {name}` applies that"
            for reference in pinning.outdated(store, spec)
        ),
    )


def _is_valid(text: str, kind: Any) -> bool:
    try:
        msgspec.convert(text, kind)
    except msgspec.ValidationError:
        return False
    return True


def _checked(data: Values) -> Values:
    for number, key in enumerate(data, start=1):
        if not _is_valid(key, DataKey):  # not echoed: it may be a value that lacks its key
            raise BadRequest(f"key number {number} is not valid", hint="use at most 253 letters, digits, dots, - and _")
    size = sum(len(key) + len(value) for key, value in data.items())
    if size > OBJECT_BYTES_MAX:
        raise BadRequest(
            f"the keys and values have {size} bytes, more than {OBJECT_BYTES_MAX}",
            hint="split them, or keep large files in an image or a volume",
        )
    return data


def _omitted(jobs: list[str]) -> int:
    return max(0, len(jobs) - NAMES_LISTED_MAX)


def _summary(row: ObjectRow, used: dict[tuple[Kind, str, str], list[str]]) -> ObjectSummary:
    used_by = used.get((row.kind, row.namespace, row.name), [])
    return ObjectSummary(
        namespace=row.namespace,
        name=row.name,
        version=row.version,
        keys=row.keys,
        updated_ms=row.updated_ms,
        used_by=used_by[:NAMES_LISTED_MAX],
        used_by_omitted=_omitted(used_by),
        key_id=key_id_of(row.payload) if row.kind == SECRET else None,
    )

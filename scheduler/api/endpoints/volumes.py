"""Local volume endpoints."""

from __future__ import annotations

from itertools import chain
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.common import Services, read_page, visible
from scheduler.model.commands import AdoptVolume, RemoveVolume
from scheduler.model.containers.task import local_volume_name, writes_volume
from scheduler.model.responses.volumes import VolumeList, VolumeSummary, VolumeUser, VolumeWriteResponse
from scheduler.model.volumes import VolumeState
from scheduler.state.store import StateStore
from scheduler.state.tables.volumes import UnknownVolume, VolumeRow

C = TypeVar("C", RemoveVolume, AdoptVolume)


class VolumeQuery(Struct, frozen=True):
    """Query parameters that select an unknown volume."""

    unknown_on: Annotated[str, Meta(max_length=63)] = ""
    """The node that has it. Without this, a removal is about the volume that the cluster knows."""


class VolumeHandlers:
    """Handlers for `/v1/volumes`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def ls(self, call: Call) -> VolumeList:
        """List known and unknown local volumes, each with its node, its state and the allocations that use it."""
        await self._services.read_barrier(call.query)
        index, store = self._services.state.index, self._services.state.store
        known, unknown = store.volumes.named, store.volumes.unknown

        def describe(name: str) -> VolumeSummary | None:
            row = known.get(name) or unknown.get(name)
            return None if row is None else _view(store, row)

        names = visible(call, chain(known.number_of, unknown.number_of))
        page = await read_page(call.query, "volumes", names, describe)
        return VolumeList(index=index, volumes=page.items, next_token=page.next_token)

    async def remove(self, call: Call) -> VolumeWriteResponse:
        """Remove a volume that is not in use. Its node deletes the files as soon as it is connected."""
        return await self._write(call, RemoveVolume)

    async def adopt(self, call: Call) -> VolumeWriteResponse:
        """Let jobs use an unknown volume."""
        if not call.query.unknown_on:
            raise BadRequest("unknown_on is missing", hint="name the node that has the unknown volume")
        return await self._write(call, AdoptVolume, self._services.wall_ms())

    async def _write(self, call: Call, kind: type[C], *more: int) -> VolumeWriteResponse:
        namespace, name = call.path["namespace"], call.path["name"]
        try:
            command = msgspec.convert([kind.__struct_config__.tag, namespace, name, call.query.unknown_on, *more], kind)
        except msgspec.ValidationError:
            shown = f"{namespace}/{name}"[:200]
            raise BadRequest(f"{shown!r} is not a valid volume name", hint="see `skerry volume ls`") from None
        return VolumeWriteResponse(namespace=namespace, name=name, **await self._services.write(command))


def _user(store: StateStore, volume: str, allocation: str, epoch: int) -> VolumeUser:
    """Describe a live user. The volume's record does not tell readers from writers with ``shared``."""
    attempt = store.find(allocation, epoch)
    task = store.jobs.spec_of(store.job_of(attempt), store.attempts.version[attempt]).workload.task
    written = [
        local_volume_name(entry.local, store.attempts.ordinal[attempt])
        for entry in task.volumes
        if entry.local and writes_volume(task, entry.name)
    ]
    return VolumeUser(allocation=allocation, writes=volume.partition("/")[2] in written)


def _view(store: StateStore, row: VolumeRow | UnknownVolume) -> VolumeSummary:
    namespace, _, name = row.volume.partition("/")
    if isinstance(row, UnknownVolume):
        state, created_ms, users = VolumeState.UNKNOWN, 0, []
    else:
        state, created_ms = row.state, row.created_ms
        users = [_user(store, row.volume, user.allocation, user.epoch) for user in store.volumes.users(row)]
    return VolumeSummary(namespace=namespace, name=name, node=row.node, state=state, created_ms=created_ms, users=users)

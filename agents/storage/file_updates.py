"""Update the secret and config map volumes of running attempts whose job has ``config_updates: live``.

The agent polls. In each round it asks once for each object and set of keys that its attempts mount, however many they
are, and gets values only if the version has changed. Each request names an attempt, so the replica applies the same
rule as at a start. Pushing would be faster, but replicas would have to track which version each node has, across
reconnects. Here the files themselves record their versions, and a restarted agent simply continues.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from agents.errors import SessionLost
from agents.prestart.downward import DownwardApi
from agents.prestart.hooks import Launch, PrestartFailed
from agents.prestart.secret_files import SecretFiles
from agents.prestart.secrets import ATTEMPT_BYTES_MAX, Fetch
from scheduler.model.agent_protocol import Assignment, Key, ValuesReply, ValuesRequest
from scheduler.model.containers.task import Volume
from scheduler.model.secrets import Kind, Values, describe, needs_of, unmet, volume_needs

log = structlog.get_logger(__name__)

INTERVAL_S: Final = 10.0
REQUEST_INTERVAL_S: Final = 0.1
"""The pause after each request. It bounds the load on the replicas, whatever the node runs."""

_Query = tuple[str, Kind, str, frozenset[str]]
"""(namespace, kind, name, keys). Attempts with the same query get the same reply."""


class FileUpdater:
    """Keep the volumes of one node up to date.

    Args:
        files: The node's volumes.
        downward: The node's facts, which a projected volume can have beside its objects.
        fetch: Asks the quorum. A fork's values may be older than the files.
        running: Returns the live attempts that have no stop order.
        address_of: Returns an attempt's own address, or "".

    Attributes:
        problems: Why an allocation's files are out of date, for those where the last round found a reason.
    """

    def __init__(
        self,
        files: SecretFiles,
        downward: DownwardApi,
        fetch: Fetch,
        running: Callable[[], list[Assignment]],
        address_of: Callable[[Key], str],
    ) -> None:
        self._files = files
        self._downward = downward
        self._fetch = fetch
        self._running = running
        self._address_of = address_of
        self._replies: dict[_Query, ValuesReply] = {}
        self._earlier_replies: dict[_Query, ValuesReply] = {}
        self.problems: dict[str, str] = {}

    async def run(self) -> None:
        """Run until cancelled. While the agent is cut off, the files stay as they are."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                await self.update()
            except SessionLost:
                self._replies = self._earlier_replies | self._replies
            except Exception as error:  # as in a hook, a bug must not end the agent
                log.error("cannot update volumes", exc_info=error)

    async def update(self) -> None:
        """Do one round. Raises SessionLost."""
        self._earlier_replies, self._replies = self._replies, {}
        # They are listed before the first request, so no reply is older than the files that it replaces.
        volumes = [
            volume
            for assignment in self._running()
            if assignment.workload.task.config_updates == "live"
            for volume in self._files.updatable(assignment)
        ]
        problems = {}
        objects: dict[Key, dict[tuple[Kind, str], Values]] = {}
        for launch, volume, directory in volumes:
            # The limit on values is for the whole attempt.
            launch.objects = objects.setdefault((launch.assignment.allocation, launch.assignment.epoch), {})
            if why := await self._update_volume(launch, volume, directory):
                problems[launch.assignment.allocation] = f"volume {volume.name} keeps its old files: {why}"
        for allocation, problem in problems.items():
            if problem != self.problems.get(allocation):
                log.warning("cannot update a volume", allocation=allocation, why=problem)
        self.problems = problems

    async def _update_volume(self, launch: Launch, volume: Volume, directory: Path) -> str:
        """Return why the volume cannot be updated, or ""."""
        assignment, namespace = launch.assignment, launch.assignment.workload.namespace
        needs = list(volume_needs(volume))
        for kind, name in dict.fromkeys((need.kind, need.name) for need in needs):
            if launch.object_bytes > ATTEMPT_BYTES_MAX:
                return f"its secrets and config maps have more than {ATTEMPT_BYTES_MAX >> 20} MiB together"
            reply = await self._current(assignment, kind, name)
            if reply.error:
                return f"cannot fetch {describe(kind, namespace, name)}: {reply.error}"
            if why := unmet(
                namespace, [need for need in needs if (need.kind, need.name) == (kind, name)], reply.values
            ):
                return why
            launch.objects[kind, name], launch.object_indexes[kind, name] = reply.values or {}, reply.index
        launch.spec["address"] = self._address_of((assignment.allocation, assignment.epoch))
        launch.downward = partial(self._downward.value, launch)
        try:
            await self._files.update(directory, volume, launch)
        except (OSError, PrestartFailed) as error:
            return str(error)
        return ""

    async def _current(self, assignment: Assignment, kind: Kind, name: str) -> ValuesReply:
        keys = frozenset(need.key for need in needs_of(assignment.workload.task)[kind, name])
        query = (assignment.workload.namespace, kind, name, keys)
        if query in self._replies:
            return self._replies[query]
        earlier = self._earlier_replies.get(query, ValuesReply(0))
        request = ValuesRequest(assignment.allocation, assignment.epoch, kind, name, known_index=earlier.index)
        reply = await self._fetch(request)
        await asyncio.sleep(REQUEST_INTERVAL_S)
        if reply.error:  # it may be about this attempt alone
            return reply
        self._replies[query] = earlier if reply.index == earlier.index else reply
        return self._replies[query]

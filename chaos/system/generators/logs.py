"""Clients that append to a log, and pollers that follow it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from chaos.history.jepsen import Op
from chaos.system.connections import Connection
from chaos.system.generators.base import Generator, KeyProbe
from chaos.system.generators.sets import SetGenerator
from chaos.system.pool import (
    KEY,
    PROBE_RETRY_S,
    READ_ATTEMPTS,
    ClientPool,
    Process,
    Step,
    excuse_of,
    for_all,
)
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.members import member_name
from chaos.verdict.stalls import now_s

CATCHING_UP_S: Final = 1.0
"""A poller that has received a new entry this recently is making progress."""


class LogGenerator(SetGenerator):
    """Append growing values, and track which of them each poller has received."""

    read_under_load = "poll"
    fed_by: ClassVar[Mapping[str, str]] = {"poll": "append"}

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self._has_followed = False
        self._following_before = 0
        """At how many allocations at once pollers received new entries before the faults."""
        self._last_appended = 0

    def step(self, function: str, key: str) -> Step:
        """See `ReadableGenerator.step`."""
        step = super().step(function, key)
        if function == "append":
            self._last_appended = step.argument
        return step

    def as_recorded(self, invocation: Op, connection: Connection) -> Op:
        """See `Operations.as_recorded`. A poll shows its offset."""
        return replace(invocation, value=connection.polled[invocation.key]) if invocation.f == "poll" else invocation

    def note_success(self, process: Process, step: Step, value: Any) -> bool:
        """See `Operations.note_success`."""
        super().note_success(process, step, value)
        return step.function != "poll" or self._note_poll(process, step.key, value)

    def _note_poll(self, process: Process, key: str, entries: list[int]) -> bool:
        """Record what a poll returned, and return whether it shows that polling works."""
        connection = process.connection
        assert connection is not None, "a success keeps the connection"
        # A broken watch may still replay the log to each new connection, and then hang.
        if not connection.polled[key]:
            connection.backlog_end[key] = self._last_appended
        is_following = max(entries, default=0) > connection.backlog_end[key]  # the model's values only grow
        if is_following:
            self._has_followed = True
            process.followed_s = min(process.followed_s, now_s())
        connection.polled[key] += len(entries)
        self.pool.size += len(entries)
        if not process.received.issuperset(entries):
            process.received.update(entries)
            process.received_s = now_s()
        return is_following if self.pool.has_begun and self._has_followed else bool(entries)

    def count_serving(self, first_fault_s: float) -> None:
        """See `Generator.count_serving`."""
        super().count_serving(first_fault_s)
        following = {poller.allocation for poller in self.pollers if poller.followed_s < first_fault_s}
        self._following_before = max(1, min(len(following), self.pool.serving.get("poll", 0)))

    async def recover(self, wait: Wait) -> bool:
        """Also wait until pollers receive new entries at as many members as before the faults."""
        if not await super().recover(wait):
            return False
        while (obstacle := self._why_not_following(wait)) and not self.pool.is_full:
            wait.report(obstacle)
            await asyncio.sleep(1.5 * PROBE_RETRY_S)
            if self._why_not_following(wait):  # a new connection may have received the last entry in its backlog
                writer = min(self._writers, key=lambda writer: writer.failures)
                await self.try_once(writer, self._writes[0], wait)
        return True

    def _why_not_following(self, wait: Wait) -> Obstacle | None:
        """Describe a poller that lacks new entries. If it gets them by reconnecting, the final reads cannot tell."""
        following = self.pool.working["poll"]
        if not self.pollers or len(following) >= self._following_before:
            return None
        behind = [poller for poller in self.pollers if poller.allocation not in following]
        text = f"the poller in {member_name(behind[0].allocation)} has received no new entry on an open connection"
        text += f"; its last poll failed {behind[0].describe_failure()}" if behind[0].failures else ""
        for poller in behind:
            connected_s = now_s() - poller.connection.opened_s if poller.connection else 0
            if connected_s > wait.deadline.elapsed_s / 2 and now_s() - poller.received_s < CATCHING_UP_S:
                return Obstacle(text, "it was still catching up")
        return Obstacle(text, excuse_of(behind), behind[0].allocation)

    def key_probes(self) -> list[KeyProbe]:
        """See `Generator.key_probes`. Polls get their own processes, because `outlast_load` keeps the pollers busy."""
        pollers = [Process(poller.allocation, poller.functions) for poller in self.pollers]
        polls = [
            KeyProbe("poll", key, pollers, partial(self.step, "poll", key), partial(self._feed, key))
            for key in self.compared_keys
        ]
        return [*super().key_probes(), *polls]

    async def _feed(self, key: str, wait: Wait) -> None:
        """Append an entry, because a poll may block without one."""
        for _ in range(READ_ATTEMPTS):
            writers = self._working("append", self._writers)
            writer = min(writers, key=lambda writer: self.pool.failed_s("append", key, writer.allocation))
            if (await self.try_once(writer, "append", wait, key)).type == "ok":
                return

    async def outlast_load(self) -> None:
        """Let the pollers catch up, because convergence requires that they receive every entry."""

        async def poll(process: Process) -> None:
            while not self.pool.is_full:
                # A poll may block on a key without new entries. The next one is most likely a probe's, on `KEY`.
                behind = [key for key in self.keys if not self._written[key] <= process.received]
                behind = [key for key in behind if not self.pool.is_standby_for("poll", key, process.allocation)]
                outcome = await self.try_once(process, "poll", None, self._take_key(process, behind or [KEY]))
                # The harness's own pace must not keep a poller with small batches from reaching the end.
                await asyncio.sleep(0 if outcome.value else PROBE_RETRY_S)

        await for_all(self.pollers, poll)

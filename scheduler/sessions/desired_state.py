"""Compute the desired-state messages that a replica sends to an agent.

The first message of a session holds the node's full set of allocations. Later ones hold only the changes, so their cost
does not depend on how much runs on the node. An attempt is listed as *gone* only after the node itself has reported its
exit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from cluster.constant_functions import always_empty
from scheduler.model.agent_protocol import FRAME_BYTES_MAX, Assignment, Desired, Key, StopOrder
from scheduler.model.commands import COMMAND_BYTES_MAX
from scheduler.model.types import restarts_of
from scheduler.sessions.hand_back import wants_back
from scheduler.state.apply.nodes.node_lifecycle import unknown_attempts
from scheduler.state.cluster_state import ClusterState
from scheduler.state.store import StateStore
from scheduler.state.views import instruction_for

DESIRED_BYTES_MAX = FRAME_BYTES_MAX * 3 // 4


class DesiredStateTracker:
    """Track what one agent has been sent, and compute the next delta.

    Args:
        state: The replicated state.
        node: The agent's node, which must be registered.
        generation: The cluster generation. With the log index, it orders the messages.
        absent: Returns the nodes that get no new allocations. See `NodePresence`.
    """

    def __init__(
        self, state: ClusterState, node: str, generation: int, absent: Callable[[], Sequence[str]] = always_empty
    ) -> None:
        self._absent = absent
        self._state = state
        self._node = node
        self._generation = generation
        self._store: StateStore | None = None
        """The store that the sent rows refer to. A snapshot restore replaces it and renumbers the rows."""
        self.reset()

    def reset(self) -> None:
        """Make the next message a full set."""
        self._index = 0
        """The log index of the last message, or 0 if none was sent."""
        self._registration = 0
        self._sent: dict[int, Assignment | StopOrder] = {}
        """Sent assignments and stop orders, by attempt row."""
        self._hand_backs: dict[int, tuple[tuple[int, bool, bool], bool]] = {}
        """By attempt row, the occasion and the result of the last `wants_back`."""
        self._records: dict[Key, int] = {}
        """Sent stop records for workloads that the state does not know."""
        self._unsure: tuple[Key, ...] = ()

    def has_changes(self) -> bool:
        """Return whether the agent has anything new to do.

        Exited attempts do not count: the agent reported them itself, and they are listed as gone in the next message.
        """
        store = self._state.store
        if store is not self._store or not self._index:
            return True
        nodes, slot = store.nodes, store.nodes.slot_of[self._node]
        if nodes.changed_at(slot) <= self._index:
            return False
        # Rows are in creation order, so there is an unsent attempt only if the newest one is unsent.
        newest = next(reversed(nodes.rows[slot]), None)
        return (
            nodes.stops_index[slot] > self._index
            or not (newest is None or self._was_sent(newest, nodes.rows[slot][newest]))
            or bool(store.volumes.removed_on(self._node, self._index))
            or nodes.entries[slot].registered_index != self._registration
            or any(self._records.get(key) != at for key, at in nodes.stops.of(slot).items())
        )

    def full_set_size(self) -> int:
        """Return the number of attempts in the next message if it is a full set, and otherwise 0."""
        store = self._state.store
        if store is self._store and self._index:
            return 0
        slot = store.nodes.slot_of.get(self._node)
        return 0 if slot is None else len(store.nodes.rows[slot])

    def _was_sent(self, row: int, epoch: int) -> bool:
        order = self._sent.get(row)
        return order is not None and order.epoch == epoch

    def next(self) -> Desired | None:
        """Return the next message and record it as sent, or None if nothing changed."""
        if self._state.store is not self._store:
            self._store = self._state.store
            self.reset()
        return self._delta(self._store)

    def _delta(self, store: StateStore) -> Desired | None:
        """Return the changes since the last message. The first message is a full set, and is sent even if empty."""
        nodes, since = store.nodes, self._index
        slot = nodes.slot_of[self._node]
        registration = nodes.entries[slot].registered_index
        gone, changed = self._attempt_changes(store, slot)
        records = nodes.stops.of(slot)
        if records or self._records:
            self._stop_records(records, gone, changed)
        removed_volumes = store.volumes.removed_on(self._node, since)
        if since and not gone and not changed and not removed_volumes and registration == self._registration:
            return None
        if self._unsure or not since:  # attempts become unknown only when the node is lost, which ends the session
            self._unsure = unknown_attempts(store, slot)
        self._index, self._registration = self._state.index, registration
        return Desired(
            generation=self._generation,
            index=self._index,
            assignments=tuple([change for change in changed if isinstance(change, Assignment)]),
            stops=tuple([change for change in changed if isinstance(change, StopOrder)]),
            registration=registration,
            unsure=self._unsure,
            since=since,
            gone=tuple(gone),
            removed_volumes=removed_volumes,
        )

    def _attempt_changes(self, store: StateStore, slot: int) -> tuple[list[Key], list[Assignment | StopOrder]]:
        """Return (attempts that are gone, attempts that are new, must now stop or whose assignment has changed)."""
        rows, sent, new = store.nodes.rows[slot], self._sent, []
        # rows are in creation order, so all rows after the last sent one are new
        for row, epoch in reversed(rows.items()):
            if self._was_sent(row, epoch):
                break
            new.append(row)
        gone: list[Key] = []
        # Both scans visit everything that was sent, so each runs only if a cheap test shows that it can find something.
        if len(rows) - len(new) < len(sent):
            ended = [row for row, order in sent.items() if rows.get(row) != order.epoch]
            gone = [(order.allocation, order.epoch) for order in map(sent.pop, ended)]
            for row in ended:
                self._hand_backs.pop(row, None)
        stopped: list[int] = []
        if store.nodes.stops_index[slot] > self._index:
            for row, stop_index in zip(sent, store.attempts.stop_index.values_at(sent), strict=True):
                if stop_index > self._index or self._is_outdated(store, row, stop_index):
                    stopped.append(row)
        changed = []
        for row in (*stopped, *reversed(new)):
            current = instruction_for(store, row)
            if row in store.attempts.containers and isinstance(current, Assignment):
                current = replace(current, hand_back=self._wants_back(store, row))
            sent[row] = current
            changed.append(current)
        return gone, changed

    def _is_outdated(self, store: StateStore, row: int, stop_index: int) -> bool:
        """Return whether a sent assignment has a stop order now, or another migration, volumes or `hand_back`."""
        sent = self._sent[row]
        if not isinstance(sent, Assignment):
            return False
        if stop_index and row not in store.attempts.deferred_ms:
            return True
        if sent.volumes and sent.volumes != store.volumes.assigned({mount.volume: False for mount in sent.volumes}):
            return True
        # One stop order brings every attempt of the node here, so the usual answers are found without further calls.
        if sent.hand_back != (row in store.attempts.containers and self._wants_back(store, row)):
            return True
        migration = store.migrations.of(sent.allocation, sent.epoch) if store.migrations.active else None
        return sent.migration != migration

    def _wants_back(self, store: StateStore, row: int) -> bool:
        """Return `wants_back`. It is costly, so it is evaluated once per backoff unless a new reason comes up."""
        attempts = store.attempts
        if not attempts.awaits_restart(row):
            return False
        job, containers = store.job_of(row), attempts.containers[row]
        exits = restarts_of(containers) + sum(container.awaits_restart for container in containers)
        occasion = exits, job.progress.closed, store.failures.suspects_node(job, attempts.node[row])
        if row not in self._hand_backs or self._hand_backs[row][0] != occasion:
            self._hand_backs[row] = occasion, wants_back(self._state, row, self._absent())
        return self._hand_backs[row][1]

    def _stop_records(self, records: dict[Key, int], gone: list[Key], changed: list[Assignment | StopOrder]) -> None:
        """Add the changes in stop records for workloads that the state does not know."""
        before, self._records = self._records, records
        gone += [key for key in before if key not in self._records]
        changed += [StopOrder(*key, at) for key, at in self._records.items() if before.get(key) != at]


def split_frames(desired: Desired) -> Iterator[Desired]:
    """Split a message that is too large for one frame. All parts but the last have `more` set."""
    if len(desired.assignments) * COMMAND_BYTES_MAX <= DESIRED_BYTES_MAX:  # each assignment fitted in a command
        yield desired
        return
    part: list[Assignment] = []
    size, since = 0, desired.since
    for assignment in desired.assignments:
        length = len(msgspec.msgpack.encode(assignment))
        if part and size + length > DESIRED_BYTES_MAX:
            yield replace(desired, assignments=tuple(part), more=True, since=since)
            part, size = [], 0
            if since:  # each later part of a delta follows the part before it
                since = desired.index
        part.append(assignment)
        size += length
    yield replace(desired, assignments=tuple(part), since=since)

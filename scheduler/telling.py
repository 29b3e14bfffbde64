"""Compute the desired-state messages that a replica sends to an agent.

The first message of a session holds the node's full set of allocations. Later ones hold only the changes, so their cost
does not depend on how much runs on the node. An attempt is listed as *gone* only after the node itself has reported its
exit.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from scheduler.commands import COMMAND_BYTES_MAX
from scheduler.session import FRAME_BYTES_MAX, Assignment, Desired, Key, StopOrder
from scheduler.state.books import Books
from scheduler.state.losses import unsure
from scheduler.state.state import State
from scheduler.state.views import duty

DESIRED_BYTES_MAX = FRAME_BYTES_MAX * 3 // 4


class Told:
    """Track what one agent has been sent, and compute the next delta.

    Args:
        state: The replicated state.
        node: The agent's node, which must be registered.
        generation: The cluster generation. With the log index, it orders the messages.
        takes_changes: Whether the agent supports deltas. If not, it gets the full set each time.
    """

    def __init__(self, state: State, node: str, generation: int, *, takes_changes: bool) -> None:
        self._state = state
        self._node = node
        self._generation = generation
        self._takes_changes = takes_changes
        self._books: Books | None = None
        """The store that the sent rows refer to. A snapshot restore replaces it and renumbers the rows."""
        self.forget()

    def forget(self) -> None:
        """Make the next message a full set."""
        self._index = 0
        """The log index of the last message, or 0 if none was sent."""
        self._registration = 0
        self._duties: dict[int, Assignment | StopOrder] = {}
        """Sent assignments and stop orders, by attempt row."""
        self._records: dict[Key, int] = {}
        """Sent stop records for workloads that the state does not know."""
        self._unsure: tuple[Key, ...] = ()

    def is_news(self) -> bool:
        """Return whether the agent has anything new to do.

        Exited attempts do not count: the agent reported them itself, and they are listed as gone in the next message.
        """
        books = self._state.books
        if books is not self._books or not self._index:
            return True
        nodes, slot = books.nodes, books.nodes.slot_of[self._node]
        if nodes.changed_at(slot) <= self._index:
            return False
        newest = next(reversed(nodes.rows[slot]), None)
        return (
            nodes.stops_index[slot] > self._index
            or nodes.entries[slot].registered_index != self._registration
            or not (newest is None or self._is_told(newest, nodes.rows[slot][newest]))
            or any(self._records.get(key) != at for key, at in nodes.stops.of(slot).items())
        )

    def _is_told(self, row: int, epoch: int) -> bool:
        told = self._duties.get(row)
        return told is not None and told.epoch == epoch

    def next(self) -> Desired | None:
        """Return the next message and record it as sent, or None if nothing changed."""
        if self._state.books is not self._books:
            self._books = self._state.books
            self.forget()
        wanted = self._news(self._books)
        if wanted is None or self._takes_changes or not wanted.since:
            return wanted
        self.forget()
        return self._news(self._books)

    def _news(self, books: Books) -> Desired | None:
        nodes, since = books.nodes, self._index
        slot = nodes.slot_of[self._node]
        registration = nodes.entries[slot].registered_index
        gone, changed = self._attempts(books, slot)
        records = nodes.stops.of(slot)
        if records or self._records:
            self._stop_records(records, gone, changed)
        if since and not gone and not changed and registration == self._registration:
            return None
        if self._unsure or not since:  # attempts become unknown only when the node is lost, which ends the session
            self._unsure = unsure(books, slot)
        self._index, self._registration = self._state.index, registration
        return Desired(
            self._generation,
            self._index,
            tuple([each for each in changed if isinstance(each, Assignment)]),
            tuple([each for each in changed if isinstance(each, StopOrder)]),
            registration,
            self._unsure,
            since=since,
            gone=tuple(gone),
        )

    def _attempts(self, books: Books, slot: int) -> tuple[list[Key], list[Assignment | StopOrder]]:
        """Return the attempts that are gone, and those that are new or must now stop. Attempts change in no other
        way.
        """
        rows, duties, new = books.nodes.rows[slot], self._duties, []
        # rows are in creation order, so all rows after the last sent one are new
        for row, epoch in reversed(rows.items()):
            if self._is_told(row, epoch):
                break
            new.append(row)
        gone: list[Key] = []
        if len(rows) - len(new) < len(duties):
            over = [row for row, told in duties.items() if rows.get(row) != told.epoch]
            gone = [(told.allocation, told.epoch) for told in map(duties.pop, over)]
        stopped: list[int] = []
        if books.nodes.stops_index[slot] > self._index:
            stopped = [row for row in duties if books.attempts.stop_index[row] > self._index]
        changed = []
        for row in (*stopped, *reversed(new)):
            duties[row] = now = duty(books, row)
            changed.append(now)
        return gone, changed

    def _stop_records(self, records: dict[Key, int], gone: list[Key], changed: list[Assignment | StopOrder]) -> None:
        """Add the changes in stop records for workloads that the state does not know."""
        before, self._records = self._records, records
        gone += [key for key in before if key not in self._records]
        changed += [StopOrder(*key, at) for key, at in self._records.items() if before.get(key) != at]


def frames(wanted: Desired) -> Iterator[Desired]:
    """Split a message that is too large for one frame. All parts but the last have `more` set."""
    few = len(wanted.assignments) * COMMAND_BYTES_MAX <= DESIRED_BYTES_MAX  # each assignment fitted in a command
    if few or len(msgspec.msgpack.encode(wanted.assignments)) <= DESIRED_BYTES_MAX:
        yield wanted
        return
    part: list[Assignment] = []
    size, since = 0, wanted.since
    for assignment in wanted.assignments:
        length = len(msgspec.msgpack.encode(assignment))
        if part and size + length > DESIRED_BYTES_MAX:
            yield replace(wanted, assignments=tuple(part), more=True, since=since)
            part, size, since = [], 0, since and wanted.index
        part.append(assignment)
        size += length
    yield replace(wanted, assignments=tuple(part), since=since)

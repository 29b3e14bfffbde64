"""Keep a token that was revoked in the log's tail revoked while a restarted replica has only applied its snapshot."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from cluster.serialization.decoding import DECODE_ERRORS
from raft.core.log import Log
from raft.messages import COMMAND, Entry
from scheduler.model import commands
from scheduler.state import ClusterState


class UnappliedRevocations:
    """The revocations that were in the log at the start, and have not been applied since.

    Without a quorum, a replica cannot tell which of them are committed. Nearly all are, so it honours them all.

    Args:
        entries: The log at the start.
        log: Returns the current log, in which a leader may have overwritten some of them.
    """

    def __init__(self, state: ClusterState, entries: Iterable[Entry], log: Callable[[], Log]) -> None:
        self._state = state
        self._log = log
        self._entries: dict[str, Entry] = {}
        """By the token's ID."""
        for entry in entries:
            if entry.kind == COMMAND and entry.index > state.index:
                with suppress(*DECODE_ERRORS):  # applying the entry reports this
                    command = commands.decode(entry.data)
                    if isinstance(command, commands.RevokeApiToken):
                        self._entries.setdefault(command.id, entry)

    def covers(self, token: commands.ApiToken) -> bool:
        """Return whether one of them revokes a token, or a token that it descends from."""
        ancestor = token if self._entries else None
        while ancestor is not None:
            if self._names(ancestor.id) or self._names(ancestor.parent):  # an expired parent has no row
                return True
            ancestor = self._state.store.identities.api_tokens.get(ancestor.parent)
        return False

    def _names(self, token_id: str) -> bool:
        entry = self._entries.get(token_id)
        return entry is not None and entry.index > self._state.index and self._log().matches(entry.index, entry.term)

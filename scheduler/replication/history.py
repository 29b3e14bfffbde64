"""Store with each snapshot what only explains the state: the causes of stops, and the recent events.

Replaying the log would produce them again, but a snapshot leaves nothing to replay. They are its appendix, and not
part of the state, so their wording can change without changing a digest.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from scheduler.replication.events import EventBroker
from scheduler.state import ClusterState
from scheduler.state.snapshot import FrozenState

_causes_decoder = msgspec.msgpack.Decoder(dict[int, str])


def freeze_with_history(state: ClusterState, events: EventBroker) -> FrozenState:
    """Like `ClusterState.freeze`. The appendix is encoded only when the snapshot is written."""
    return state.freeze(_appendix(state.store.attempts.causes.copy(), events.freeze(state.index)))


def restore_with_history(state: ClusterState, index: int, term: int, chunks: Iterable[bytes]) -> list[bytes]:
    """Like `ClusterState.restore`. Return the events, for `EventBroker.restore`."""
    appendix = state.restore(index, term, chunks)
    if appendix:  # backups and snapshots up to 0.4.0 have none, and neither has a restored cluster's first snapshot
        state.store.attempts.causes = _causes_decoder.decode(appendix[0])
    return appendix[1:]


def _appendix(causes: dict[int, str], events: Iterable[bytes]) -> Iterator[bytes]:
    yield msgspec.msgpack.encode(causes)
    yield from events

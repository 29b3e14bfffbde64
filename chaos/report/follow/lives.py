"""Find the life of a write, an allocation or a node, and list the writes whose outcome was in doubt."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import Final

from msgspec import Struct

from chaos.report.follow.allocations import allocation_lives
from chaos.report.follow.life import Life
from chaos.report.follow.nodes import node_lives
from chaos.report.follow.writes import WriteFollower
from chaos.trace.clients.load_jobs import without_tag
from chaos.trace.clients.writes import Write, measured_writes, writes
from chaos.trace.events import Trace
from chaos.trace.provisional import is_provisional_ack

FOLLOWED_MAX: Final = 2_000
"""The most writes, and the most allocations, whose lives a page contains."""


class Doubt(Struct, frozen=True):
    """A write whose client got no outcome, or only a provisional one. `attempt` is the first to which that happened."""

    attempt: Write
    life: Life

    @property
    def answer(self) -> str:
        """What the client got."""
        ended = self.attempt.ended
        if ended is None:
            return "no response"
        return "a provisional acknowledgement" if is_provisional_ack(ended) else f"no outcome ({ended.text('code')})"


def find_life(trace: Trace, name: str) -> Life | None:
    """Follow the node, the allocation or the request ID with this name. The namespace `default` may be left out."""
    if life := trace.derive(node_lives).get(name):
        return life
    allocations = trace.derive(allocation_lives)
    if life := allocations.get(name) or allocations.get(f"default/{name}"):
        return life
    # The picture leaves out the tag of a load's jobs.
    tagged = [life for id, life in allocations.items() if without_tag(id) == name]
    if tagged:
        return tagged[-1]
    follower = trace.derive(WriteFollower)
    return follower.life(name) if name in follower else None


def followed_lives(trace: Trace, run: str = "") -> list[Life]:
    """Return the lives for a page: of all nodes, and of the allocations and writes, the eventful ones first."""
    allocations = sorted(trace.derive(allocation_lives).values(), key=lambda life: not life.outcome)
    attempts = sorted(_writes_of(trace, run), key=lambda write: not _is_in_doubt(write))
    requests = islice(dict.fromkeys(write.sent.text("id") for write in attempts), FOLLOWED_MAX)
    write_lives = map(trace.derive(WriteFollower).life, requests)
    return [*trace.derive(node_lives).values(), *allocations[:FOLLOWED_MAX], *write_lives]


def _writes_of(trace: Trace, run: str) -> list[Write]:
    return measured_writes(trace, run) if run else trace.derive(writes)


def _is_in_doubt(write: Write) -> bool:
    return write.ended is None or write.ended.text("ph") == "info" or is_provisional_ack(write.ended)


def writes_in_doubt(trace: Trace, run: str = "") -> list[Doubt]:
    """Return the writes in doubt of a run, or else of the whole trace, in the order in which they were sent."""
    first: dict[tuple[str, str], Write] = {}
    for write in filter(_is_in_doubt, _writes_of(trace, run)):
        first.setdefault((write.sent.text("id"), write.sent.text("key")), write)
    return [Doubt(write, trace.derive(WriteFollower).life(request)) for (request, _), write in first.items()]


def count_outcomes(doubts: list[Doubt]) -> list[tuple[str, int]]:
    """Count the writes in doubt by what became of them, the most frequent first."""
    return Counter(doubt.life.outcome for doubt in doubts).most_common()

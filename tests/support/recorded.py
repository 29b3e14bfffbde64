"""Recorded command logs and the state digests they produce, to detect changes in how commands are applied.

The logs come from the random histories in tests/simulation. The digests may change only with `RULES` or
`snapshot.FORMAT`. `python -m tests.support.recorded` then recomputes them.
"""

from __future__ import annotations

import lzma
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster.compatibility import RULES
from scheduler.fsm import FSM
from scheduler.state.snapshot import FORMAT

FILE = Path(__file__).with_suffix(".xz")
DIGITS = 8
EVERY = 30
"""Commands between two digests."""


class History(Struct, frozen=True):
    """Encoded commands from index 1 on, and a digest prefix after every 30th command and after the last."""

    log: tuple[bytes, ...]
    digests: tuple[str, ...]


class Recorded(Struct, frozen=True):
    """All histories, and the snapshot format and rules of their digests."""

    format: int
    histories: tuple[History, ...]
    rules: int = 0


def read() -> Recorded:
    """Load the recorded histories."""
    return msgspec.msgpack.decode(lzma.decompress(FILE.read_bytes()), type=Recorded)


def write(logs: Sequence[Sequence[bytes]]) -> None:
    """Save these logs with the digests that the current code produces."""
    histories = tuple(History(tuple(log), tuple(digests(log))) for log in logs)
    FILE.write_bytes(lzma.compress(msgspec.msgpack.encode(Recorded(FORMAT, histories, RULES)), preset=9))


def digests(log: Sequence[bytes]) -> Iterator[str]:
    """Apply the commands and return the state digests."""
    state = FSM()
    for index, data in enumerate(log, start=1):
        state.apply(index, 1, data)
        if index % EVERY == 0 or index == len(log):
            yield state.digest().partition(":")[2][:DIGITS]


if __name__ == "__main__":
    kept = read()
    assert (kept.format, kept.rules) != (FORMAT, RULES), "see Change a format in CONTRIBUTING.md"
    write([history.log for history in kept.histories])

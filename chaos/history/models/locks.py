"""The sequential model of a lock, for the linearizability checker."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from chaos.history.operations import UNKNOWN


class Lock:
    """A lock with strictly increasing fencing tokens.

    Inputs: ``("acquire", holder)`` → token, or False if the lock is held; ``("release", holder, token)`` → whether the
    caller held it. State: (holder, its token or None if unknown, highest token issued).
    """

    def initial_state(self) -> Hashable:
        """Return a free lock that has issued no token."""
        return None, None, 0

    def step(self, state: Any, call: Any, output: Any) -> Sequence[Hashable]:
        """Apply an acquire or a release."""
        holder, token, highest = state
        match call:
            case ("acquire", client):
                if holder is not None:
                    return (state,) if output is UNKNOWN or output is False else ()
                if output is UNKNOWN:
                    return ((client, None, highest),)
                granted = type(output) is int and output > highest
                return ((client, output, output),) if granted else ()
            case ("release", client, known):
                done = holder == client and token in (None, known)
                if output is not UNKNOWN and output != done:
                    return ()
                return ((None, None, max(highest, known if done else 0)),) if done else (state,)
        raise AssertionError(f"a lock has no call {call!r}")

    def rank(self, call: Any, output: Any) -> float:
        """Rank all operations equally."""
        return 0.0

    def is_greedy(self, call: Any, output: Any) -> bool:
        """Return True for a rejected operation."""
        return output is False

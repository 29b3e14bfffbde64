"""Sequential models for the linearizability checker: a lock and a job.

`step(state, input, output)` returns every state the model can be in after an operation, or none if that output is
impossible. States are hashable. For an `UNKNOWN` output it returns the states the operation may have produced.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, Protocol

from chaos.history.operations import UNKNOWN


class Model(Protocol):
    """A sequential specification."""

    def initial_state(self) -> Hashable:
        """Return the initial state."""
        ...

    def step(self, state: Any, call: Any, output: Any) -> Sequence[Hashable]:
        """Return the possible states after `call` returned `output`; empty if that is impossible."""
        ...

    def rank(self, call: Any, output: Any) -> float:
        """Return a search hint: lower ranks are tried first. It affects only speed."""
        ...

    def is_greedy(self, call: Any, output: Any) -> bool:
        """Return whether linearizing this operation as early as possible is never wrong, as for a read."""
        ...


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


class Job:
    """A job as seen through the API: a version that each new specification increments, and a log index.

    Inputs: ``submit`` and ``stop`` → (version, index); ``read`` → (version, applied index or None). ``("submit",
    expected)`` takes effect only at the expected version. State: (version, highest index observed). Indexes never
    decrease.
    """

    def initial_state(self) -> Hashable:
        """Return the state of a job that does not exist."""
        return 0, 0

    def step(self, state: Any, call: Any, output: Any) -> Sequence[Hashable]:
        """Apply a submit, stop or read."""
        version, index = state
        call, expected = call if isinstance(call, tuple) else (call, version)
        if expected != version:
            return (state,) if output is UNKNOWN else ()
        if output is UNKNOWN:
            return ((version + 1, index),) if call == "submit" else (state,)
        returned_version, returned_index = output
        if call == "read":
            returned_index = index if returned_index is None else returned_index
            return ((version, returned_index),) if returned_version == version and returned_index >= index else ()
        allowed_versions = (version, version + 1) if call == "submit" else (version,)
        return (
            ((returned_version, returned_index),)
            if returned_version in allowed_versions and returned_index > index
            else ()
        )

    def rank(self, call: Any, output: Any) -> float:
        """Rank by log index, where the response has one."""
        return float(output[1] or 0)

    def is_greedy(self, call: Any, output: Any) -> bool:
        """Return True for a read without an index. Other reads advance the observed index."""
        return output is not UNKNOWN and output[1] is None

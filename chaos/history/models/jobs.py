"""The sequential model of a job, for the linearizability checker."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from chaos.history.operations import UNKNOWN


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

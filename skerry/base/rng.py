"""The interface of a random number generator, which production and the simulator implement."""

from __future__ import annotations

from typing import Protocol


class Rng(Protocol):
    """The only source of randomness."""

    def below(self, bound: int) -> int:
        """A uniform integer in ``[0, bound)``; ``bound >= 1``."""
        ...

    def token(self, size_bytes: int) -> bytes:
        """Unguessable bytes, for identities."""
        ...

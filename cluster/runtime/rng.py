"""Random number generators: one seeded by the OS for production, and a reproducible one for simulation."""

from __future__ import annotations

import os
import random


class SystemRng:
    """The production RNG.

    Tokens come from the kernel's CSPRNG. Integers come from a userspace generator, which avoids a system call each time
    a message from the leader resets the election timer.
    """

    __slots__ = ("_random",)

    def __init__(self) -> None:
        self._random = random.Random()  # noqa: S311  used for jitter, not for secrets

    def below(self, bound: int) -> int:
        """Return a uniform integer in ``[0, bound)``; raises ValueError if ``bound < 1``."""
        return self._random.randrange(bound)

    def token(self, size_bytes: int) -> bytes:
        """Return `size_bytes` cryptographically secure random bytes."""
        return os.urandom(size_bytes)


class SeededRng:
    """An RNG that gives the same sequence for the same seed on every machine.

    For simulation and tests only: its tokens are predictable.
    """

    __slots__ = ("_random", "seed")

    def __init__(self, seed: int | str) -> None:
        self.seed = seed
        self._random = random.Random(f"skerry:{seed}")  # noqa: S311  repeatable on purpose

    def below(self, bound: int) -> int:
        """Return a uniform integer in ``[0, bound)``; raises ValueError if ``bound < 1``."""
        if bound < 1:
            raise ValueError("bound must be at least 1")
        return int(self._random.random() * bound)

    def token(self, size_bytes: int) -> bytes:
        """Return `size_bytes` reproducible bytes."""
        return self._random.randbytes(size_bytes)

    def fork(self, name: str) -> SeededRng:
        """Derive an independent RNG; drawing from one does not affect the other."""
        return SeededRng(f"{self.seed}/{name}")

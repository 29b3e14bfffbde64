"""Tell routine lines of progress from those that every user needs: warnings, and what a long wait is for."""

from __future__ import annotations

from collections.abc import Callable


class Detail(str):
    """A line of progress that `skerry chaos run` prints only with ``--verbose``."""

    __slots__ = ()


def as_details(say: Callable[[str], None]) -> Callable[[str], None]:
    """Return a function that passes each line to `say` as a `Detail`."""
    return lambda line: say(Detail(line))

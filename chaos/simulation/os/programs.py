"""Derive the behaviour of a simulated workload from its command line.

``/bin/sim-run MS|forever CODE [OPTION…]`` runs for MS milliseconds and exits with CODE. Other behaviour is random
unless an option fixes it:

- ``obeys``, ``dies``, ``ignores``: the reaction to SIGTERM.
- ``forks``, ``alone``: whether it leaves a child process behind.
- ``oom``, ``lean``: whether it runs out of memory.
- ``recovers``: it runs for ever once its node has restarted it.
- ``quiet``: it does not write to the external store.
- ``unhealthy=FROM-TO``: its probes fail between these ages in milliseconds. Repeatable. Otherwise they succeed.

``sleep``, ``true`` and ``false`` behave as usual, ``/bin/sim-missing`` fails to start, and any other command runs until
it is stopped.
"""

from __future__ import annotations

from random import Random
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

MS_NS: Final = 1_000_000
RUN: Final = "/bin/sim-run"
MISSING: Final = "/bin/sim-missing"
OBEYS, DIES, IGNORES = "obeys", "dies", "ignores"
FOREVER_NS: Final = 1 << 62
EFFECT_EVERY_MS: Final = 2_000


class Program(Struct, frozen=True):
    """The behaviour of one run of a program. Times are nanoseconds on its machine's clock."""

    runs_ns: int
    code: int
    term: str = DIES
    """Reaction to SIGTERM: `OBEYS` exits with 0 after `term_ns`, `DIES` is killed at once, `IGNORES` continues."""
    term_ns: int = 0
    helpers: int = 0
    """Number of child processes that it leaves in its cgroup."""
    oom_ns: int = FOREVER_NS
    """When it exceeds its memory limit."""
    effect_ns: int = 0
    """Interval between writes to the external store, or 0 for no writes."""
    unhealthy_ns: tuple[tuple[int, int], ...] = ()
    """The ranges of its age in which probes fail."""


def program_of(command: tuple[str, ...], rng: Random, *, is_restart: bool = False) -> Program | None:
    """Return the behaviour of `command`, or None if the executable does not exist."""
    name = command[0].rpartition("/")[2]
    if command[0] == MISSING:
        return None
    if command[0] == RUN:
        program = _draw_program(command, rng)
        return replace(program, runs_ns=FOREVER_NS) if is_restart and "recovers" in command else program
    if name in ("true", "false"):
        return Program(MS_NS, 0 if name == "true" else 1)
    if name == "sleep" and len(command) == 2 and command[1].replace(".", "", 1).isdigit():
        return Program(int(float(command[1]) * 1000) * MS_NS, 0)
    return Program(FOREVER_NS, 0)


def _draw_program(command: tuple[str, ...], rng: Random) -> Program:
    runs, code, *options = (*command[1:], "0") if len(command) == 2 else command[1:]
    runs_ns = FOREVER_NS if runs == "forever" else int(runs) * MS_NS
    term = rng.choice((OBEYS, OBEYS, OBEYS, OBEYS, DIES, IGNORES))
    term_ns = rng.choice((0, rng.randrange(50), rng.randrange(1_500))) * MS_NS
    helpers = 1 if rng.random() < 0.15 else 0
    oom_ns = rng.randrange(50, 4_000) * MS_NS if rng.random() < 0.02 else FOREVER_NS
    effect_ns = EFFECT_EVERY_MS * MS_NS
    unhealthy_ns = []
    for option in options:
        if option in (OBEYS, DIES, IGNORES):
            term, term_ns = option, 0
        elif option in ("forks", "alone"):
            helpers = 1 if option == "forks" else 0
        elif option in ("oom", "lean"):
            oom_ns = 50 * MS_NS if option == "oom" else FOREVER_NS
        elif option == "quiet":
            effect_ns = 0
        elif option.startswith("unhealthy="):
            first, _, end = option.partition("=")[2].partition("-")
            unhealthy_ns.append((int(first) * MS_NS, int(end) * MS_NS))
    return Program(runs_ns, int(code), term, term_ns, helpers, oom_ns, effect_ns, tuple(unhealthy_ns))

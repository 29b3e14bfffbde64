"""Find the test commands of a suite, and choose those of one run.

The meaning of each prefix is from "Test commands" in the documentation of Antithesis.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from difflib import SequenceMatcher
from random import Random
from typing import Final, TypeVar

from msgspec import Struct

from chaos.errors import ScenarioInvalid
from chaos.system.schema import Suite

TEST_DIRECTORY: Final = "/opt/antithesis/test/v1"
COMMANDS_MAX: Final = 1000
FIRST: Final = "first_"
PARALLEL: Final = "parallel_driver_"
SERIAL: Final = "serial_driver_"
SINGLETON: Final = "singleton_driver_"
ANYTIME: Final = "anytime_"
EVENTUALLY: Final = "eventually_"
FINALLY: Final = "finally_"
DRIVERS: Final = (PARALLEL, SERIAL, SINGLETON)
PREFIXES: Final = (FIRST, *DRIVERS, ANYTIME, EVENTUALLY, FINALLY)
SIMILARITY_MIN: Final = 0.8
"""How alike a mistyped word is: ``final`` counts as ``finally``, but ``finalize`` does not."""

LIST_SCRIPT: Final = f"""\
[ -e {TEST_DIRECTORY} ] || exit 0
cd {TEST_DIRECTORY} || exit
for file in * */*; do
    if [ -f "$file" ] && [ -x "$file" ]; then echo "runnable $file"
    elif [ ! -r "$file" ] || [ "$(head -c 2 "./$file")" = '#!' ]; then echo "broken $file"
    else continue
    fi
    case $(head -c 4 "./$file") in '#!'* | ?ELF) echo "program $file" ;; esac
done"""
"""Lists a member's files, except for those that are neither executable nor scripts, such as a command's source.

A second line marks each program, because data files are often executable too.
"""

T = TypeVar("T")


class Plan(Struct, frozen=True):
    """The commands of one run, each as ``TEMPLATE/FILE``.

    Attributes:
        first: At most one command.
        drivers: One singleton driver, or all parallel and serial drivers.
        checks: The commands to run after the faults.
        checks_after_kill: Replaces `checks` if a driver was killed, because ``finally_`` assumes that none was.
    """

    template: str = ""
    first: Sequence[str] = ()
    drivers: Sequence[str] = ()
    anytime: Sequence[str] = ()
    checks: Sequence[str] = ()
    checks_after_kill: Sequence[str] = ()


def template_of(command: str) -> str:
    """Return the directory of a command."""
    return command.partition("/")[0]


def with_prefix(commands: Iterable[str], *prefixes: str) -> list[str]:
    """Return the commands of some kinds, sorted."""
    return sorted(command for command in commands if command.partition("/")[2].startswith(prefixes))


def parse_listing(output: bytes) -> tuple[dict[str, bool], set[str]]:
    """Read the output of `LIST_SCRIPT`, without the helpers.

    Returns:
        The commands, with whether each can be executed, and the programs whose names have no prefix.
    """
    commands, strays = {}, set()
    for line in output.decode(errors="replace").splitlines():
        state, _, path = line.partition(" ")
        if not path.isprintable() or "/helper_" in f"/{path}":
            continue
        is_command = bool(with_prefix([path], *PREFIXES))
        if is_command and state != "program":
            commands[path] = state == "runnable"
        elif not is_command and state == "program":
            strays.add(path)
    return commands, strays


def intended_prefix(path: str) -> str:
    """Return the prefix that the name in ``TEMPLATE/FILE`` almost has, or ""."""
    words = [*re.split("[^a-z]+", path.partition("/")[2].lower()), ""]
    for prefix in PREFIXES:
        pairs = zip(words, prefix.split("_")[:-1], strict=False)
        if all(SequenceMatcher(None, word, expected).ratio() >= SIMILARITY_MIN for word, expected in pairs):
            return prefix
    return ""


def usable_templates(commands: Collection[str], suite: Suite) -> list[str]:
    """Return the templates among which a seed chooses. Raises ScenarioInvalid if there is none."""
    templates = sorted(set(map(template_of, with_prefix(commands, *DRIVERS, ANYTIME))))
    if not templates:
        raise ScenarioInvalid(
            f"no running member has an executable driver or anytime_ command in {TEST_DIRECTORY}/TEMPLATE",
            hint="keep the container with the commands running, or remove [suite] if a service generates the load",
        )
    if suite.template and suite.template not in templates:
        raise ScenarioInvalid(f"there is no test template {suite.template}", hint=f"use one of {', '.join(templates)}")
    return [suite.template] if suite.template else templates


def choose_plan(commands: Collection[str], suite: Suite, seed: int) -> Plan:
    """Choose so that consecutive seeds soon cover every command. Raises as `usable_templates`."""
    templates = usable_templates(commands, suite)
    turn, position = divmod(seed, len(templates))
    own = [command for command in commands if template_of(command) == templates[position]]
    driver_sets = [with_prefix(own, PARALLEL, SERIAL), *([driver] for driver in with_prefix(own, SINGLETON))]
    drivers = _take_turns(list(filter(None, driver_sets)), turn)
    eventually = with_prefix(own, EVENTUALLY)
    checks = with_prefix(own, FINALLY) + eventually
    return Plan(
        template=templates[position],
        first=_take_turns(with_prefix(own, FIRST), turn),
        drivers=drivers[0] if drivers else (),
        anytime=with_prefix(own, ANYTIME),
        # The format lets a check destroy the system's state, so a second one could accuse a correct system.
        checks=checks if suite.all_checks else _take_turns(checks, turn),
        checks_after_kill=eventually if suite.all_checks else _take_turns(eventually, turn),
    )


def _take_turns(options: Sequence[T], turn: int) -> list[T]:
    """Return one option, if there is any. Later cycles are shuffled, or two choices would always be paired alike."""
    if not options:
        return []
    cycle, position = divmod(turn, len(options))
    order = Random(f"{options}:{cycle}").sample(options, len(options)) if cycle else options  # noqa: S311
    return [order[position]]

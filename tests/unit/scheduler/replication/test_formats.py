"""Wire formats and command semantics stay compatible across versions, so that rolling upgrades work."""

from __future__ import annotations

import pytest

from scheduler.model import commands
from scheduler.state.snapshot import FORMAT
from tests.support import formats, recorded

ADVICE = "see Upgrades in scheduler/DESIGN.md"


def test_formats_only_grow() -> None:
    before, now = formats.FILE.read_text(), formats.today()
    assert formats.broken(before, now) == []
    assert before == now, f"{ADVICE}, then run python -m tests.support.formats"


BEFORE = """# commands, version 6
Cordon 7 | node: str | why: str =

# links
Ping 2 | number: int
"""


@pytest.mark.parametrize(
    ("now", "problem"),
    [
        (BEFORE, ""),
        (BEFORE + "Pong 3 | number: int\n", ""),
        (BEFORE.replace("Ping 2 | number: int", "Ping 2 | number: int | link: int ="), ""),
        (BEFORE.replace("version 6", "version 7").replace("=\n", "= | by: str =\n"), ""),
        (BEFORE.replace("=\n", "= | by: str =\n"), "VERSION"),
        (BEFORE.replace("Ping 2 | number: int", "Ping 2 | number: int | link: int"), "default"),
        (BEFORE.replace("number: int", "link: int = | number: int"), "order"),
        (BEFORE.replace("number: int", "number: str"), "stay"),
        (BEFORE.replace("Ping 2", "Ping 4"), "stay"),
    ],
)
def test_incompatible_format_changes_are_reported(now: str, problem: str) -> None:
    assert problem in "\n".join(formats.broken(BEFORE, now) or [""])
    assert bool(formats.broken(BEFORE, now)) == bool(problem)


def test_recorded_commands_keep_their_effect() -> None:
    """Else replicas of two programs would differ from the first such command on, and refuse all writes in the end."""
    kept = recorded.read()
    assert kept.format == FORMAT, f"{ADVICE}, then run python -m tests.support.recorded"
    for number, history in enumerate(kept.histories):
        now = tuple(recorded.digests(history.log))
        wrong = next((at for at, digest in enumerate(now) if digest != history.digests[at]), None)
        assert wrong is None, f"history {number}: {_commands(history, wrong)} do something else; {ADVICE}"


def _commands(history: recorded.History, wrong: int) -> list[commands.Command]:
    """One of these did not do what it did."""
    return [commands.decode(data) for data in history.log[wrong * recorded.EVERY : (wrong + 1) * recorded.EVERY]]

"""Run this directory's transcripts, which show each Raft rule as an exchange with the production core.

``pytest tests/scenarios --rewrite`` updates the expected output. Review the diff before you commit it.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import raft
from tests.support.raft.transcript_env import TranscriptEnv
from tests.support.raft.transcripts import check, parse, play

FILES = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_core_output_matches_transcript(path: Path, request: pytest.FixtureRequest) -> None:
    check(path, rewrite=request.config.getoption("--rewrite"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_transcript_cites_its_source(path: Path) -> None:
    first = parse(path.read_text())[0].before
    assert first[0].startswith("# ")
    assert any("§" in line or "DESIGN" in line for line in first), "name the section that has the rule"


def test_every_rule_is_shown_by_a_transcript() -> None:
    """The rules are the files of the table in raft/DESIGN.md."""
    design = (Path(raft.__file__).parent / "DESIGN.md").read_text()
    rules = re.findall(r"^\| `(\w+\.py)` \|.*\|.*\|.*\|$", design, re.MULTILINE)
    rule_lines = [line for path in FILES for line in path.read_text().splitlines() if line.startswith("# Rule: ")]
    shown = {name for line in rule_lines for name in line.removeprefix("# Rule: ").split(", ")}
    assert len(rules) >= 16
    assert shown == set(rules)


def test_changed_output_fails_until_rewritten(tmp_path: Path) -> None:
    path = tmp_path / "one.txt"
    path.write_text("# Nothing.\nmembers 3\nshow n1\n----\nn1 leader\n")
    with pytest.raises(AssertionError, match="differs from the actual output"):
        check(path, rewrite=False)
    check(path, rewrite=True)
    assert path.read_text().endswith("----\nn1 follower, term 1, log 1@1 |\n")
    check(path, rewrite=False)


def test_transcript_error_reports_its_line() -> None:
    with pytest.raises(AssertionError, match=r"line 4: 'jump n1': TranscriptError: there is no command 'jump'"):
        play("members 3\n----\n\njump n1\n----\n")


def test_every_command_is_used_somewhere() -> None:
    used = {command.split()[0] for path in FILES for block in parse(path.read_text()) for command in block.commands}
    known = {name.removeprefix("do_").replace("_", "-") for name in vars(TranscriptEnv) if name.startswith("do_")}
    assert used == known

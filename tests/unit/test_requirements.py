"""docs/requirements.md has every requirement once, with a status, code and a command that works.

`test_guides` checks its links, like those of every page.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter
from pathlib import Path

import click
import pytest

from benchmarks.__main__ import bench
from benchmarks.scale.runs import parse_runs
from chaos.scenario.schema import scenario_text
from cluster.errors import SkerryError
from tests.support.command_line import parsed_context

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/requirements.md").read_text(encoding="utf-8")
ROWS_BY_GROUP = {"A": 14, "B": 24, "C": 12, "D": 8, "E": 7, "F": 3}
NAMES = [f"{group}{number}" for group, count in ROWS_BY_GROUP.items() for number in range(1, count + 1)]
STATUSES = ("met", "short", "not measurable here")
ROW = re.compile(r"(?m)^- \*\*(?P<names>(?:[A-Z]\d+, )+)(?P<status>.*?)\.\*\*(?P<text>.*(?:\n  .*)*)")


def pytest_problem(arguments: list[str]) -> str | None:
    """Check the arguments ``PATH... [-k WORD]``. Asking pytest to collect the tests would take too long."""
    paths, _, keyword = " ".join(arguments).partition(" -k ")
    for path in (ROOT / name for name in paths.split()):
        files = [path] if path.is_file() else path.rglob("test_*.py")
        if not any(re.search(rf"def test_\w*{keyword}", file.read_text(encoding="utf-8")) for file in files):
            return "it selects no test"
    return None


def command_problem(command: str) -> str | None:
    """Return why the command would not start, or None."""
    try:
        match shlex.split(command):
            case ["pytest", *arguments]:
                return pytest_problem(arguments)
            case ["make", target]:
                return None if f"\n{target}:" in (ROOT / "Makefile").read_text() else "there is no such target"
            case ["skerry", *arguments]:
                if scenario := parsed_context(arguments).params.get("scenario"):
                    scenario_text(scenario)
            case ["python", "-m", "benchmarks", *arguments]:
                context = parsed_context(arguments, bench)
                if context.info_name == "scale":
                    parse_runs(context.params["runs"], is_prepared=context.params["prepared"] is not None)
            case ["python", "-m", module, *_]:
                path = ROOT / module.replace(".", "/")
                if not (path.with_suffix(".py").is_file() or (path / "__main__.py").is_file()):
                    return "there is no such module"
            case _:
                return "this test does not know the program"
    except (click.UsageError, SkerryError) as error:
        return error.message
    return None


def row_problems(row: re.Match[str]) -> list[str]:
    """Check one list item. Its commands follow its only hard line break."""
    claim, _, last_lines = row["text"].partition("\\\n")
    commands = re.findall(r"`([^`]+)`", last_lines)
    found = [f"{command}: {problem}" for command in commands if (problem := command_problem(command))]
    if row["status"] not in STATUSES:
        found.append(f"{row['status']} is not a status")
    if "](../" not in claim:
        found.append("it links to no code")
    if not commands:
        found.append("it has no command")
    return [row["names"] + problem for problem in found]


def miscounted_names(page: str) -> list[str]:
    counts = Counter(name for row in ROW.finditer(page) for name in re.findall(r"\w+", row["names"]))
    return sorted(name for name in {*NAMES, *counts} if counts[name] != NAMES.count(name))


def test_every_requirement_is_listed_once() -> None:
    assert miscounted_names(PAGE) == []


def test_every_row_has_a_status_code_and_valid_commands() -> None:
    assert [problem for row in ROW.finditer(PAGE) for problem in row_problems(row)] == []


@pytest.mark.parametrize(("replacement", "expected"), [("A2", ["A1", "A2"]), ("A15", ["A1", "A15"])])
def test_missing_repeated_or_unknown_name_is_found(replacement: str, expected: list[str]) -> None:
    assert miscounted_names(PAGE.replace("**A1, ", f"**{replacement}, ")) == expected


@pytest.mark.parametrize(
    "text",
    [
        "- **A1, done.** [Code](../Makefile).\\\n  `make spec`",
        "- **A1, met.** Code.\\\n  `make spec`",
        "- **A1, met.** [Code](../Makefile).",
        "- **A1, met.** [Code](../Makefile).\\\n  `make spec`, `make missing`",
    ],
)
def test_incomplete_row_is_found(text: str) -> None:
    (row,) = ROW.finditer(text)
    assert len(row_problems(row)) == 1


@pytest.mark.parametrize(
    "command",
    [
        "pytest tests/unit/test_demo.py tests/unit/test_missing.py",
        "pytest tests/unit/test_demo.py -k missing_word",
        "skerry sim --sedes 200",
        "skerry chaos run missing-scenario",
        "python -m benchmarks missing",
        "python -m benchmarks raft --missing",
        "python -m benchmarks scale --run missing",
        "python -m benchmarks.missing",
        "cargo test",
    ],
)
def test_broken_command_is_found(command: str) -> None:
    assert command_problem(command)

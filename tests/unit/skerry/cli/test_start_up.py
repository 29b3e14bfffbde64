"""Short commands and the chaos proxy do not import what only other commands need."""

from __future__ import annotations

import subprocess
import sys

import pytest

from skerry.cli.main import COMMANDS

SERVER = {"aiohttp.web", "structlog", "prometheus_client"}
HEAVY = {"numpy", "jinja2", "requests", "scheduler.state", "scheduler.model.commands"}


def imported_by(command: str) -> set[str]:
    program = """
import sys, click
from skerry.cli.main import root
root.resolve_command(click.Context(root), sys.argv[1:])
print(*sys.modules)
"""
    return set(subprocess.check_output([sys.executable, "-c", program, *command.split()], text=True).split())


@pytest.mark.parametrize(
    ("command", "module", "unwanted"),
    [
        ("status", "skerry.cli.monitor.status", SERVER | HEAVY),
        ("job ls", "skerry.cli.jobs.job", SERVER | HEAVY),
        ("chaos proxy", "skerry.cli.experiments.proxy", HEAVY),
    ],
)
def test_command_imports_no_heavy_module(command: str, module: str, unwanted: set[str]) -> None:
    assert imported_by(command) & (unwanted | {module}) == {module}


@pytest.mark.slow
@pytest.mark.parametrize("command", {module: command for command, (module, _, _) in COMMANDS.items()}.values())
def test_command_loads_in_a_new_interpreter(command: str) -> None:
    """Other tests fork commands from a process that has imported all of them, which hides a wrong import order."""
    assert COMMANDS[command][0] in imported_by(command)

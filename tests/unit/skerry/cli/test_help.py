"""Every command's help has examples, and every example parses."""

from __future__ import annotations

import re
import shlex

import click
import pytest

from skerry.cli.main import TOPICS, root, run
from tests.support.command_line import parse
from tools.generate_reference import commands


def examples(command: click.Command) -> list[list[str]]:
    """Return the arguments of each example, without the shell syntax around them."""
    block = (command.help or "").partition("Examples:\n")[2].partition("\n\n")[0].replace("\\\n", " ")
    lines = re.findall(r"skerry (.*?)(?:\)\"| [|>] .*)?$", block, re.MULTILINE)
    return [shlex.split(line) for line in lines]


def test_every_command_has_examples_of_itself_that_parse():
    for path, command in [("skerry", root), *commands(root, "skerry")]:
        assert examples(command), f"add an Examples block to the help of `{path}`"
        for arguments in examples(command):
            assert f"{parse(arguments)} ".startswith(f"{path} ")


@pytest.mark.parametrize(
    "line", ["job ls --wach", "job show", "job shw web", "top pods", "dev --replicas x", "stop -n shop team/web"]
)
def test_wrong_example_does_not_parse(line):
    with pytest.raises(click.UsageError):
        parse(line.split())


def test_help_groups_commands_by_topic(capsys):
    assert run(["--help"]) == 0
    assert re.findall(r"(?m)^(\w[\w ]*):$", capsys.readouterr().out) == ["Options", *TOPICS]

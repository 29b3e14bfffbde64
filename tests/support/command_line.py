"""Parse command lines, by default those of ``skerry``, without running them."""

from __future__ import annotations

from unittest import mock

import click

from skerry.cli.main import root


def parse(arguments: list[str]) -> str:
    """Return the command's path, or raise click.UsageError. Files that the arguments name need not exist."""
    return parsed_context(arguments).command_path.replace(" [OPTIONS]", "")


def parsed_context(arguments: list[str], program: click.Group = root) -> click.Context:
    """Like `parse`, but return the context, whose ``params`` are the values of the options and arguments."""
    context = click.Context(program, info_name="skerry")
    while isinstance(group := context.command, click.Group) and arguments:
        name, command, arguments = group.resolve_command(context, arguments)
        if not isinstance(command, click.Group) or not arguments or arguments[0].startswith("-"):
            with mock.patch.object(click.Path, "convert", _keep), mock.patch.object(click.File, "convert", _keep):
                return command.make_context(name, arguments, context)
        context = click.Context(command, context, name)
    return context


def _keep(_: click.ParamType, value: str, *__: object) -> str:
    return value

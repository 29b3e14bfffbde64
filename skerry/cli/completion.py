"""``skerry completion``, and the arguments whose values the shell completes from the cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import click
from click.shell_completion import get_completion_class

from cluster.errors import SkerryError
from skerry.cli.common import call, find_target, namespaced_argument
from skerry.client.client import Client

T = TypeVar("T")

NAMES_MAX = 1000
TIMEOUT_S = 1.5
"""The shell is blocked for this long if the cluster does not respond."""


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print a script that completes commands, options, and the names of jobs and nodes.

    Add the line for your shell to ~/.bashrc, ~/.zshrc (after compinit) or ~/.config/fish/config.fish.

    \b
    Examples:
      eval "$(skerry completion bash)"
      eval "$(skerry completion zsh)"
      skerry completion fish | source
    """
    script = get_completion_class(shell)
    assert script is not None, "click supports all three"
    print(script(context.find_root().command, {}, "skerry", "_SKERRY_COMPLETE").source())


def complete_jobs(context: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    """Complete job names. Jobs of the selected namespace are offered without it."""
    namespace = context.meta.get("namespace") or context.params.get("namespace") or ""
    start = prefix if "/" in prefix else f"{namespace}/{prefix}" if namespace else ""
    page = _fetch(context, lambda client: client.jobs.list(namespace=namespace, prefix=start, limit=NAMES_MAX))
    jobs = page.jobs if page else []
    short = "" if "/" in prefix else f"{namespace or 'default'}/"
    return [name for job in jobs if (name := job.job.removeprefix(short)).startswith(prefix)]


def complete_nodes(context: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    """Complete node names."""
    page = _fetch(context, lambda client: client.nodes.list(prefix=prefix, limit=NAMES_MAX))
    return [node.id for node in page.nodes if node.id.startswith(prefix)] if page else []


def _fetch(context: click.Context, request: Callable[[Client], Awaitable[T]]) -> T | None:
    """Call the cluster named on the unfinished command line. An error would garble that line, so it gives None."""
    given = context.params
    try:
        target = find_target(given.get("address"), given.get("token"), "json", TIMEOUT_S, given.get("directory"))
        return call(target, request)
    except SkerryError:
        return None


job_argument = namespaced_argument("name", "JOB", shell_complete=complete_jobs)
node_argument = click.argument("name", metavar="NODE", shell_complete=complete_nodes)

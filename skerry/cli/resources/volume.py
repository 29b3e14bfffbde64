"""``skerry volume``: list, adopt and remove local volumes."""

from __future__ import annotations

import click

from scheduler.model.responses.volumes import VolumeSummary, VolumeUser
from scheduler.model.volumes import VolumeState
from skerry.cli.common import (
    Target,
    call,
    namespace_filter,
    namespaced_argument,
    print_list,
    print_result,
    split_name,
    target_options,
    watch_option,
)
from skerry.cli.completion import complete_nodes
from skerry.cli.output import progress
from skerry.errors import UsageError

node_option = click.option(
    "--node", default="", shell_complete=complete_nodes, help="The volume's node, if several have this name."
)


@click.group()
def volume() -> None:
    """Manage local volumes. A job creates them, and they outlive it.

    \b
    Examples:
      skerry volume ls
    """


@volume.command("ls")
@namespace_filter
@target_options
@watch_option
def list_volumes(target: Target, namespace: str) -> int:
    """List local volumes with their nodes and the allocations that use them.

    \b
    States:
      new      its node has not created it yet
      ready    its node has its files
      missing  its files are gone, and its allocations wait for them
      unknown  its node has files that the cluster has no record of

    \b
    Examples:
      skerry volume ls -n shop
    """
    response = call(target, lambda client: client.volumes.list(namespace=namespace))
    rows = (
        [
            f"{volume.namespace}/{volume.name}",
            volume.node,
            volume.state,
            ", ".join(map(_user, volume.users)) or "-",
        ]
        for volume in response.volumes
    )
    return print_list(target, response, ("volume", "node", "state", "used by"), rows)


@volume.command("rm")
@namespaced_argument("name", "VOLUME")
@node_option
@target_options
def remove_volume(target: Target, name: str, node: str) -> int:
    """Remove a local volume and delete its data. It must not be in use.

    If its files are missing, the allocations that wait for them start again with an empty volume.

    \b
    Examples:
      skerry volume rm data
      skerry volume rm shop/data --node a2
    """
    namespace, bare = split_name(name)
    copies = _copies(target, namespace, bare)
    chosen = _choose(name, copies, node)
    unknown_on = chosen.node if chosen and chosen.state == VolumeState.UNKNOWN else ""
    response = call(target, lambda client: client.volumes.remove(bare, namespace=namespace, unknown_on=unknown_on))
    for other in copies:
        if other is not chosen:
            progress(f"note: {other.node} still has a volume {name}, which is {other.state}")
    return print_result(target, response, f"volume {name}: {response.outcome}")


@volume.command("adopt")
@namespaced_argument("name", "VOLUME")
@node_option
@target_options
def adopt_volume(target: Target, name: str, node: str) -> int:
    """Let jobs use an unknown volume, such as one that is newer than a restored backup.

    \b
    Examples:
      skerry volume adopt shop/data
    """
    namespace, bare = split_name(name)
    unknown = [copy for copy in _copies(target, namespace, bare) if copy.state == VolumeState.UNKNOWN]
    if (chosen := _choose(name, unknown, node)) is None:
        raise UsageError(f"there is no unknown volume {name}", hint="see `skerry volume ls`")
    response = call(target, lambda client: client.volumes.adopt(bare, chosen.node, namespace=namespace))
    return print_result(target, response, f"volume {name}: {response.outcome}")


def _copies(target: Target, namespace: str, name: str) -> list[VolumeSummary]:
    """Return the known volume of this name and the unknown ones."""
    listed = call(target, lambda client: client.volumes.list(namespace=namespace)).volumes
    return [volume for volume in listed if volume.name == name]


def _choose(name: str, copies: list[VolumeSummary], node: str) -> VolumeSummary | None:
    """Return the volume that the user means, or None if there is none. Raises UsageError rather than guess."""
    if node:
        copies = [copy for copy in copies if copy.node == node]
        if not copies:
            raise UsageError(f"{node} has no such volume {name}", hint="see `skerry volume ls`")
    # On one node, only the unknown volume has files. Without a node, removing a missing volume deletes nothing.
    preferred = VolumeState.UNKNOWN if node else VolumeState.MISSING
    copies = [copy for copy in copies if copy.state == preferred] or copies
    if len(copies) > 1:
        listed = ", ".join(f"{copy.node} ({copy.state})" for copy in copies)
        raise UsageError(f"several volumes are called {name}: {listed}", hint="choose one with --node")
    return copies[0] if copies else None


def _user(user: VolumeUser) -> str:
    return f"{user.allocation}{'' if user.writes else ' (read-only)'}"

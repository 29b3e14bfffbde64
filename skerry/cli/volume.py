"""``skerry volume``: list and remove local volumes."""

from __future__ import annotations

from typing import Any

import click

from skerry.cli.common import (
    Target,
    call,
    namespace_filter,
    namespaced_argument,
    print_list,
    print_result,
    target_options,
    watch_option,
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
    Examples:
      skerry volume ls -n shop
    """
    response = call(target, lambda client: client.volumes(namespace=namespace))
    rows = (
        [f"{each['namespace']}/{each['name']}", each["node"], ", ".join(map(_user, each["users"])) or "-"]
        for each in response["volumes"]
    )
    return print_list(target, response, ("volume", "node", "used by"), rows)


@volume.command("rm")
@namespaced_argument("name", "VOLUME")
@target_options
def remove_volume(target: Target, name: str) -> int:
    """Remove a local volume and delete its data. It must not be in use.

    \b
    Examples:
      skerry volume rm data
      skerry volume rm shop/data
    """
    namespace, _, bare = name.rpartition("/")
    response = call(target, lambda client: client.remove_volume(bare, namespace=namespace or "default"))
    return print_result(target, response, f"volume {name}: {response['outcome']}")


def _user(user: dict[str, Any]) -> str:
    return f"{user['allocation']}{'' if user['writes'] else ' (read-only)'}"

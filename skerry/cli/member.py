from __future__ import annotations

import re
from typing import Any

import click

from cluster.settings import ADDRESS_PATTERN, ID_PATTERN
from skerry.cli.common import Target, call, print_json, print_table, target_options
from skerry.errors import UsageError


@click.group()
def member() -> None:
    """Manage replicas and transfer leadership."""


@member.command("ls")
@target_options
def list_members(target: Target) -> int:
    """List the replicas with their role, address and replication progress."""
    response = call(target, lambda client: client.members())
    if target.output == "json":
        print_json(response)
        return 0
    print_table(
        ("member", "role", "address", "match", "lag", "last contact", "store"),
        [
            [
                m["id"],
                m["role"],
                m["address"],
                m["match_index"],
                m["lag_entries"],
                None if m["heard_ms"] is None else f"{m['heard_ms']} ms ago",
                m["store"][:8],
            ]
            for m in response["members"]
        ],
    )
    if response["leader"] is None:
        print("no leader is reachable: this is one replica's view and may be stale")
    return 0


@member.command("add")
@click.argument("name", metavar="ID")
@click.argument("links_address", metavar="HOST:PORT")
@click.option("--learner", is_flag=True, help="Add it as a non-voting learner until it is promoted.")
@target_options
def add_member(target: Target, name: str, links_address: str, *, learner: bool) -> int:
    """Add the replica ID, whose link port is reachable at HOST:PORT.

    `skerry replica --join` does this automatically. The ID of a dead replica can be reused on another machine.
    """
    if not re.fullmatch(ID_PATTERN, name):
        raise UsageError(f"{name!r} is not a valid replica ID", hint="a letter, then up to 30 of a-z, 0-9 and -")
    if not re.fullmatch(ADDRESS_PATTERN, links_address):
        raise UsageError(f"{links_address!r} is not a valid address", hint="write HOST:PORT, such as 192.0.2.4:7100")
    response = call(target, lambda client: client.add_member(name, links_address, learner=learner))
    return _print_member_result(
        target, response, f"{name} was added at {links_address}: start it there with `skerry replica --join`"
    )


@member.command("remove")
@click.argument("name", metavar="ID")
@target_options
def remove_member(target: Target, name: str) -> int:
    """Remove the replica ID, whether or not it is running. Its data directory cannot be used again."""
    return _print_member_result(target, call(target, lambda client: client.remove_member(name)), f"{name} is removed")


@member.command("promote")
@click.argument("name", metavar="ID")
@target_options
def promote_member(target: Target, name: str) -> int:
    """Promote the learner ID to a voter once it has caught up."""
    response = call(target, lambda client: client.promote_member(name))
    return _print_member_result(target, response, f"{name} becomes a voter once it has caught up")


@member.command("transfer")
@click.option(
    "--to", "successor", default="", metavar="ID", help="The new leader.  [default: the most up-to-date voter]"
)
@target_options
def transfer(target: Target, successor: str) -> int:
    """Transfer leadership to another voter."""
    response = call(target, lambda client: client.transfer(successor))
    return _print_member_result(target, response, f"{response['leader']} is the leader")


def _print_member_result(target: Target, response: dict[str, Any], text: str) -> int:
    if target.output == "json":
        print_json(response)
    else:
        print(text)
    return 0

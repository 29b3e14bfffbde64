"""``skerry member``: add, promote and remove replicas, and transfer leadership."""

from __future__ import annotations

import re

import click

from cluster.config.settings import ADDRESS_PATTERN, ID_PATTERN
from skerry.cli.common import Target, call, print_result, target_options, watch_option
from skerry.cli.output import echo, print_json, print_table
from skerry.errors import UsageError


@click.group()
def member() -> None:
    """Manage replicas and transfer leadership.

    \b
    Examples:
      skerry member ls
    """


@member.command("ls")
@target_options
@watch_option
def list_members(target: Target) -> int:
    """List replicas with their role, address and lag.

    \b
    Examples:
      skerry member ls
    """
    response = call(target, lambda client: client.members.list())
    if target.output == "json":
        print_json(response)
        return 0
    print_table(
        ("member", "role", "address", "match", "lag", "last contact", "store"),
        [
            [
                m.id,
                m.role,
                m.address,
                m.match_index,
                m.lag_entries,
                None if m.heard_ms is None else f"{m.heard_ms} ms ago",
                m.store[:8],
            ]
            for m in response.members
        ],
    )
    if response.leader is None:
        echo("no leader is reachable: this is one replica's view and may be stale")
    return 0


@member.command("add")
@click.argument("name", metavar="ID")
@click.argument("links_address", metavar="HOST:PORT")
@click.option("--learner", is_flag=True, help="Add it as an observer, which does not vote until it is promoted.")
@target_options
def add_member(target: Target, name: str, links_address: str, *, learner: bool) -> int:
    """Add a replica to the cluster.

    HOST:PORT is the address at which the other replicas reach it (see `skerry replica --listen-links`).

    `skerry replica --join` does this automatically. The ID of a dead replica can be reused on another machine.

    \b
    Examples:
      skerry member add n4 10.0.0.4:7100 --learner
    """
    if not re.fullmatch(ID_PATTERN, name):
        raise UsageError(f"{name!r} is not a valid replica ID", hint="a letter, then up to 30 of a-z, 0-9 and -")
    if not re.fullmatch(ADDRESS_PATTERN, links_address):
        raise UsageError(f"{links_address!r} is not a valid address", hint="write HOST:PORT, such as 192.0.2.4:7100")
    response = call(target, lambda client: client.members.add(name, links_address, learner=learner))
    return print_result(
        target, response, f"{name} was added at {links_address}: start it there with `skerry replica --join`"
    )


@member.command("remove")
@click.argument("name", metavar="ID")
@target_options
def remove_member(target: Target, name: str) -> int:
    """Remove a replica, whether or not it is running.

    Its data directory cannot be used again.

    \b
    Examples:
      skerry member remove n2
    """
    return print_result(target, call(target, lambda client: client.members.remove(name)), f"{name} is removed")


@member.command("promote")
@click.argument("name", metavar="ID")
@target_options
def promote_member(target: Target, name: str) -> int:
    """Promote a learner to voter once it has caught up.

    \b
    Examples:
      skerry member promote n4
    """
    response = call(target, lambda client: client.members.promote(name))
    return print_result(target, response, f"{name} becomes a voter once it has caught up")


@member.command("transfer")
@click.option(
    "--to", "successor", default="", metavar="ID", help="The new leader.  [default: the most up-to-date voter]"
)
@target_options
def transfer(target: Target, successor: str) -> int:
    """Transfer leadership to another voter.

    \b
    Examples:
      skerry member transfer --to n2
    """
    response = call(target, lambda client: client.members.transfer(successor))
    return print_result(target, response, f"{response.leader} is the leader")

"""``skerry audit``: show who changed what, and which requests were refused."""

from __future__ import annotations

import time

import click

from skerry.cli.common import Target, call, print_list, target_options
from skerry.cli.output import progress
from skerry.cli.security.values import format_local_time, parse_seconds


@click.command()
@click.option("--since", metavar="DURATION", help="Only records newer than this, such as 2h.")
@click.option("--until", metavar="DURATION", help="Only records older than this.")
@click.option("--caller", default="", help="Only records of the token with this name or ID.")
@click.option("--refused", is_flag=True, help="Only refusals.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="The most records to show.")
@target_options
def audit(target: Target, since: str | None, until: str | None, caller: str, refused: bool, limit: int) -> int:
    """Show the newest changes, backups, secret reads, exec sessions and refusals, from all replicas.

    -o wide adds the replica and the client's address.

    \b
    Examples:
      skerry audit --since 2h --caller ci
      skerry audit --refused
    """
    since_ms, until_ms = (
        max(1, int((time.time() - parse_seconds(option, text)) * 1000)) if text else 0
        for option, text in (("--since", since), ("--until", until))
    )
    response = call(
        target,
        lambda c: c.cluster.audit(since_ms=since_ms, until_ms=until_ms, caller=caller, refused=refused, limit=limit),
    )
    for replica, why in response.missing.items():
        progress(f"warning: the records of {replica} are missing: {why}")
    rows = (
        [
            format_local_time(row.time_ms),
            row.replica,
            row.caller,
            row.address,
            row.action,
            row.target,
            row.result + (f" ({row.count} times)" if row.count > 1 else ""),
        ]
        for row in response.records
    )
    columns = ("time", "replica", "caller", "address", "action", "target", "result")
    return print_list(target, response, columns, rows, wide=("replica", "address"))

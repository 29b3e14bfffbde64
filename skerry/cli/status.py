"""Cluster administration commands: ``skerry status``, ``member``, ``backup``, ``restore`` and ``recover``."""

from __future__ import annotations

from typing import Any

import click

from skerry.cli.common import Target, call, print_json, print_table, escape_controls, target_options
from skerry.errors import FAILED, OK


@click.command()
@target_options
def status(target: Target) -> int:
    """Show the health of the cluster, its replicas and its nodes.

    The cluster is healthy, degraded (it accepts writes but has alerts, such as a replica or node that is down) or
    unavailable (it accepts no writes). Exits 1 when it is unavailable.
    """
    response = call(target, lambda client: client.status())
    if target.output == "json":
        print_json(response)
    else:
        print(response["summary"])
        for alert in response["alerts"]:
            print(f"alert: {escape_controls(alert)}")
        for warning in response.get("warnings", ()):
            print(f"warning: {escape_controls(warning)}")
        print()
        columns = (
            "id", "role", "term", "commit_index", "applied_index", "digest", "state", "election_timeout_ms", "program",
        )  # fmt: skip
        print_table(
            ("replica", *columns[1:-1], "version"),
            [[row.get(c) for c in columns] for row in map(_replica_row, response["replicas"])],
        )
        print()
        print_table(
            ("node", "state", "owner", "session", "isolation"),
            [
                [n["id"], _node_state(n), n.get("owner"), n.get("session"), _isolation(n.get("isolation") or {})]
                for n in response["nodes"]
            ],
        )
    return OK if response["available"] else FAILED


def _replica_row(row: dict[str, Any]) -> dict[str, Any]:
    """Return a replica's row, reduced to ID and role if the replica is unreachable."""
    return {"id": row["id"], "role": row["role"]} if row["role"] == "unreachable" else row


def _node_state(node: dict[str, Any]) -> str:
    state: str = node["state"]
    return state if node["connected"] or state == "lost" else "disconnected"


def _isolation(isolation: dict[str, str]) -> str:
    level, why = isolation.get("level", ""), isolation.get("why", "")
    return f"{level} ({why})" if why else level

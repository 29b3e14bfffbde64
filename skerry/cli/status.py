"""Cluster administration commands: ``skerry status``, ``member``, ``backup``, ``restore`` and ``recover``."""

from __future__ import annotations

from typing import Any

import click

from skerry.cli.common import Target, call, print_json, print_table, shown, target_options
from skerry.errors import FAILED, OK


@click.command()
@target_options
def status(target: Target) -> int:
    """Show the health of the cluster, its replicas and its nodes.

    The cluster is healthy, degraded (it accepts writes but has alerts, such as a replica or node that is down) or
    unavailable (it accepts no writes). Exits 1 when it is unavailable.
    """
    answer = call(target, lambda client: client.status())
    if target.output == "json":
        print_json(answer)
    else:
        print(answer["summary"])
        for alert in answer["alerts"]:
            print(f"alert: {shown(alert)}")
        for warning in answer.get("warnings", ()):
            print(f"warning: {shown(warning)}")
        print()
        columns = (
            "id", "role", "term", "commit_index", "applied_index", "digest", "state", "election_timeout_ms", "program",
        )  # fmt: skip
        print_table(
            ("replica", *columns[1:-1], "version"),
            [[known.get(c) for c in columns] for known in map(_known, answer["replicas"])],
        )
        print()
        print_table(
            ("node", "state", "owner", "session", "isolation"),
            [
                [n["id"], _node_state(n), n.get("owner"), n.get("session"), _isolation(n.get("isolation") or {})]
                for n in answer["nodes"]
            ],
        )
    return OK if answer["available"] else FAILED


def _known(row: dict[str, Any]) -> dict[str, Any]:
    """Return a replica's row, reduced to ID and role if the replica is unreachable."""
    return {"id": row["id"], "role": row["role"]} if row["role"] == "unreachable" else row


def _node_state(node: dict[str, Any]) -> str:
    state: str = node["state"]
    return state if node["connected"] or state == "lost" else "disconnected"


def _isolation(isolation: dict[str, str]) -> str:
    level, why = isolation.get("level", ""), isolation.get("why", "")
    return f"{level} ({why})" if why else level

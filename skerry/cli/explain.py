from __future__ import annotations

from typing import Any

import click

from scheduler.units import format_cpu, format_memory
from skerry.cli.common import Target, call, print_json, print_table, target_options

TERMINAL_STATES = ("complete", "failed", "stopped")
"""Job states in which nothing more will be placed."""


@click.command()
@click.argument("job")
@target_options
def explain(target: Target, job: str) -> int:
    """Explain why JOB was placed where it is, why it moved, or why it is pending.

    Shows the result for each node, and the node that came closest to fitting.
    """
    response = call(target, lambda client: client.explain(job))
    if target.output == "json":
        print_json(response)
        return 0
    print(response["reason"])
    if response["state"] in TERMINAL_STATES or response["allocation"] is None:
        return 0
    if (nearest := response["nearest"]) and nearest["change"] not in response["reason"]:
        print(f"nearest: {nearest['node']}: {nearest['change']}")
    if replaced := response.get("replaced"):  # missing from older replicas
        print("\nmoved or restarted, newest first:")
        columns = ("allocation", "from", "to", "why")
        print_table(columns, [[row[name] or "-" for name in columns] for row in replaced])
    if rejected := [row for row in response["nodes"] if row["filter"]]:
        print()
        formatters = {"cpu": format_cpu, "memory": format_memory, "ephemeral-storage": format_memory}
        rows = [(formatters.get(row["filter"], str), row) for row in rejected]
        print_table(
            ("node", "filter", "need", "have"),
            [(row["node"], row["filter"], formatter(row["need"]), formatter(row["have"])) for formatter, row in rows],
        )
    if response["scores"]:
        print(f"\nnodes that fit {response['allocation']}, best first by profile {response['profile']}:")
        print_table(("node", "score", "parts"), [_score_row(row) for row in response["scores"]])
    return 0


def _score_row(row: dict[str, Any]) -> tuple[str, str, str]:
    parts = ", ".join(f"{name} {value / row['of']:.0%}" for name, value in row["parts"].items())
    return row["node"], f"{row['score'] / row['of']:.1%}", parts

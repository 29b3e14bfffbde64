from __future__ import annotations

from typing import Any

import click

from scheduler.units import format_cpu, format_memory
from skerry.cli.common import Target, call, print_json, print_table, target_options

ENDED = ("complete", "failed", "stopped")
"""Job states in which nothing more will be placed."""


@click.command()
@click.argument("job")
@target_options
def explain(target: Target, job: str) -> int:
    """Explain why JOB was placed where it is, why it moved, or why it is pending.

    Shows the result for each node, and the node that came closest to fitting.
    """
    answer = call(target, lambda client: client.explain(job))
    if target.output == "json":
        print_json(answer)
        return 0
    print(answer["reason"])
    if answer["state"] in ENDED or answer["allocation"] is None:
        return 0
    if (nearest := answer["nearest"]) and nearest["change"] not in answer["reason"]:
        print(f"nearest: {nearest['node']}: {nearest['change']}")
    if replaced := answer.get("replaced"):  # missing from older replicas
        print("\nmoved or restarted, newest first:")
        columns = ("allocation", "from", "to", "why")
        print_table(columns, [[row[name] or "-" for name in columns] for row in replaced])
    if misfits := [row for row in answer["nodes"] if row["filter"]]:
        print()
        spell = {"cpu": format_cpu, "memory": format_memory, "ephemeral-storage": format_memory}
        rows = [(spell.get(row["filter"], str), row) for row in misfits]
        print_table(
            ("node", "filter", "need", "have"),
            [(row["node"], row["filter"], say(row["need"]), say(row["have"])) for say, row in rows],
        )
    if answer["scores"]:
        print(f"\nnodes that fit {answer['allocation']}, best first by profile {answer['profile']}:")
        print_table(("node", "score", "parts"), [_score(row) for row in answer["scores"]])
    return 0


def _score(row: dict[str, Any]) -> tuple[str, str, str]:
    parts = ", ".join(f"{name} {value / row['of']:.0%}" for name, value in row["parts"].items())
    return row["node"], f"{row['score'] / row['of']:.1%}", parts

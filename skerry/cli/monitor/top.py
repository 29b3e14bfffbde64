"""``skerry top``: show the resources that nodes and allocations use."""

from __future__ import annotations

import click

from scheduler.model.responses.usage import AllocationUsageRow, CpuAndMemory, NodeUsageRow, UsageLimits
from skerry.cli.common import Target, call, namespace_filter, target_options, watch_option
from skerry.cli.monitor.filters import job_filter, node_filter, split_job_filter
from skerry.cli.output import echo, print_json, print_table
from skerry.errors import OK

_PRESSURE_COLUMNS = ("cpu wait", "memory wait", "io wait")


@click.command()
@click.argument("what", type=click.Choice(["nodes", "allocations"]), required=False)
@job_filter
@node_filter
@namespace_filter
@click.option("--sort", type=click.Choice(["cpu", "memory"]), default="cpu", show_default=True, help="Largest first.")
@click.option(
    "--limit",
    type=click.IntRange(1, 5000),
    default=20,
    show_default=True,
    help="How many allocations to list, and nodes if there are over 100.",
)
@click.option("--pressure", is_flag=True, help="Show the share of time spent waiting for CPU, memory and I/O.")
@target_options
@watch_option
def top(
    target: Target, what: str | None, job: str, node: str, namespace: str, sort: str, limit: int, pressure: bool
) -> int:
    """Show the CPU and memory that nodes and allocations use now, next to what they requested.

    A node's percentages are shares of its capacity.

    \b
    Examples:
      skerry top --watch
      skerry top --pressure
      skerry top allocations -n shop --sort memory
    """
    namespace, job = split_job_filter(namespace, job)
    response = call(
        target, lambda client: client.cluster.usage(namespace=namespace, job=job, node=node, sort=sort, limit=limit)
    )
    if target.output == "json":
        print_json(response)
        return OK
    # `--job` implies a namespace too. Either filter hides the nodes, whose usage covers all namespaces.
    what = what or ("allocations" if namespace else None)
    if what != "allocations":
        key = _CPU if sort == "cpu" else _MEMORY
        nodes = sorted(response.nodes, key=lambda row: -getattr(row.usage, key) if row.usage else 0)
        columns = ("node", "state", "allocations", "cpu", "requested", "memory", "requested")
        if pressure:
            print_table(("node", *_PRESSURE_COLUMNS), [[node.id, *_pressure(node)] for node in nodes])
        else:
            print_table(columns, [_node_usage(node) for node in nodes])
        if len(nodes) < response.node_count:
            echo(f"only the busiest {len(nodes)} of {response.node_count:,} nodes are listed; see --limit and --node")
    if what is None:
        print()
    if what != "nodes" and pressure:
        rows = [[allocation.id, allocation.node, *_pressure(allocation)] for allocation in response.allocations]
        print_table(("allocation", "node", *_PRESSURE_COLUMNS), rows)
    elif what != "nodes":
        print_table(
            ("allocation", "node", "cpu", "request", "limit", "memory", "request", "limit"),
            [_allocation_usage(row) for row in response.allocations],
        )
    if what != "nodes" and response.truncated:
        echo(f"only the top {limit} are listed; raise --limit to see more")
    if response.unreachable:
        echo(f"warning: no usage from the nodes of {', '.join(response.unreachable)}: unreachable")
    return OK


_CPU, _MEMORY = "cpu_millicores", "memory_bytes"


def _pressure(row: NodeUsageRow | AllocationUsageRow) -> list[str]:
    percent = row.pressure_percent
    return [f"{share:.1f}%" for share in (percent.cpu, percent.memory, percent.io)] if percent else ["-"] * 3


def _node_usage(node: NodeUsageRow) -> list[object]:
    row: list[object] = [node.id, node.state, node.allocations]
    for key in (_CPU, _MEMORY):
        capacity = max(1, getattr(node.capacity, key))
        for amounts in (node.usage, node.requests):
            row.append(amounts and f"{_amount(amounts, key)} {getattr(amounts, key) / capacity:.0%}")
    return row


def _allocation_usage(row: AllocationUsageRow) -> list[object]:
    parts = (row.usage, row.requests, row.limits)
    return [row.id, row.node, *(_amount(amounts, key) for key in (_CPU, _MEMORY) for amounts in parts)]


def _amount(amounts: CpuAndMemory | UsageLimits, key: str) -> str | None:
    amount: int | None = getattr(amounts, key)
    if amount is None:
        return None
    return f"{amount}m" if key == _CPU else f"{amount / (1 << 20):.0f}Mi"

"""``skerry pool``: manage node pools and their overcommit factors."""

from __future__ import annotations

import click

from scheduler.model.responses.pools import PoolSummary
from skerry.cli.capacity.rebalance import print_rebalancing, set_rebalancing
from skerry.cli.common import Target, call, format_resources, print_list, print_result, target_options, watch_option
from skerry.cli.output import echo, print_json


@click.group()
def pool() -> None:
    """Manage node pools, overcommit and rebalancing policies.

    \b
    Examples:
      skerry pool ls
    """


pool.add_command(set_rebalancing)


@pool.command("ls")
@target_options
@watch_option
def list_pools(target: Target) -> int:
    """List pools with their offered and allocated resources.

    \b
    Examples:
      skerry pool ls
    """
    response = call(target, lambda client: client.pools.list())
    rows = (
        [p.pool, p.nodes, _format_factors(p), format_resources(p.offered), format_resources(p.allocated)]
        for p in response.pools
    )
    return print_list(target, response, ("pool", "nodes", "overcommit", "offered", "allocated"), rows)


@pool.command("show")
@click.argument("name")
@target_options
def show_pool(target: Target, name: str) -> int:
    """Show a pool, and any nodes allocated beyond their capacity.

    \b
    Examples:
      skerry pool show batch
    """
    response = call(target, lambda client: client.pools.get(name))
    if target.output == "json":
        print_json(response)
        return 0
    echo(f"pool {name}: overcommit {_format_factors(response)}")
    echo(f"nodes      {response.nodes}")
    echo(f"offered    {format_resources(response.offered)}")
    echo(f"allocated  {format_resources(response.allocated)}")
    if over := response.overallocated:
        echo(f"overallocated {', '.join(over)}: allocations keep running, but new ones wait until enough is freed")
    print_rebalancing(response)
    return 0


@pool.command("set")
@click.argument("name")
@click.option("--overcommit-cpu", "cpu", metavar="FACTOR", help="CPU overcommit factor (1 to 10).")
@click.option("--overcommit-memory", "memory", metavar="FACTOR", help="Memory overcommit factor (1 to 2).")
@target_options
def set_pool(target: Target, name: str, cpu: str | None, memory: str | None) -> int:
    """Create a pool or change its overcommit factors. Omitted factors are unchanged.

    Overcommit affects placement only; limits are still enforced. Lowering a factor does not stop running allocations,
    but an overallocated node accepts no new requests for that resource until enough is freed.

    \b
    Examples:
      skerry pool set batch --overcommit-cpu 1.5
    """
    factors = {resource: text for resource, text in (("cpu", cpu), ("memory", memory)) if text is not None}
    response = call(target, lambda client: client.pools.set(name, factors))
    return print_result(target, response, f"pool {name}: {response.outcome}")


@pool.command("rm")
@click.argument("name")
@target_options
def remove_pool(target: Target, name: str) -> int:
    """Remove a pool's overcommit and rebalancing settings. Its nodes and jobs are kept.

    \b
    Examples:
      skerry pool rm batch
    """
    response = call(target, lambda client: client.pools.remove(name))
    return print_result(target, response, f"pool {name}: {response.outcome}")


def _format_factors(row: PoolSummary) -> str:
    """Format overcommit factors, such as ``cpu 1.5, memory 1``."""
    return f"cpu {row.overcommit.cpu}, memory {row.overcommit.memory}"

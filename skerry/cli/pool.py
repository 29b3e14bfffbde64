from __future__ import annotations

from typing import Any

import click

from skerry.cli.common import Target, format_resources, call, print_json, print_table, target_options


@click.group()
def pool() -> None:
    """Manage node pools and overcommit."""


@pool.command("ls")
@target_options
def list_pools(target: Target) -> int:
    """List pools with their offered and allocated resources."""
    response = call(target, lambda client: client.pools())
    if target.output == "json":
        print_json(response)
    else:
        print_table(
            ("pool", "nodes", "overcommit", "offered", "allocated"),
            [
                [
                    p["pool"],
                    p["nodes"],
                    _format_factors(p),
                    format_resources(p["offered"]),
                    format_resources(p["allocated"]),
                ]
                for p in response["pools"]
            ],
        )
    return 0


@pool.command("show")
@click.argument("name")
@target_options
def show_pool(target: Target, name: str) -> int:
    """Show a pool and its overbooked nodes."""
    response = call(target, lambda client: client.pool(name))
    if target.output == "json":
        print_json(response)
        return 0
    print(f"pool {name}: overcommit {_format_factors(response)}")
    print(f"nodes      {response['nodes']}")
    print(f"offered    {format_resources(response['offered'])}")
    print(f"allocated  {format_resources(response['allocated'])}")
    if over := response["overbooked"]:
        print(f"overbooked {', '.join(over)}: allocations keep running, but new ones wait until enough is freed")
    return 0


@pool.command("set")
@click.argument("name")
@click.option("--overcommit-cpu", "cpu", metavar="FACTOR", help="CPU overcommit factor (1 to 10).")
@click.option("--overcommit-memory", "memory", metavar="FACTOR", help="Memory overcommit factor (1 to 2).")
@target_options
def set_pool(target: Target, name: str, cpu: str | None, memory: str | None) -> int:
    """Create a pool or change its overcommit factors. Omitted factors are unchanged.

    Overcommit affects placement only; limits are still enforced. Lowering a factor does not stop running allocations,
    but an overbooked node accepts no new requests for that resource until enough is freed.
    """
    factors = {resource: text for resource, text in (("cpu", cpu), ("memory", memory)) if text is not None}
    return _print_pool_result(target, name, call(target, lambda client: client.set_pool(name, factors)))


@pool.command("rm")
@click.argument("name")
@target_options
def remove_pool(target: Target, name: str) -> int:
    """Remove a pool's overcommit settings. Its nodes and jobs are kept."""
    return _print_pool_result(target, name, call(target, lambda client: client.remove_pool(name)))


def _format_factors(row: dict[str, Any]) -> str:
    """Format overcommit factors, such as ``cpu 1.5, memory 1``."""
    return ", ".join(f"{resource} {factor}" for resource, factor in row["overcommit"].items())


def _print_pool_result(target: Target, name: str, response: dict[str, Any]) -> int:
    if target.output == "json":
        print_json(response)
    else:
        print(f"pool {name}: {response['outcome']}")
    return 0

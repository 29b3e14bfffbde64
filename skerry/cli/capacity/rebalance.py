"""``skerry rebalance`` and ``skerry pool rebalancing``."""

from __future__ import annotations

import time

import click

from cluster.serialization.encoding import if_set, unless
from scheduler.model.migration import Move
from scheduler.model.responses.pools import PoolSummary
from skerry.cli.common import Target, call, print_result, target_options
from skerry.cli.output import echo, print_json, print_table
from skerry.errors import UsageError

_STRATEGY = click.Choice(["balance", "defragment", "consolidate"])
_SECONDS = click.IntRange(1, 86_400)
_PERCENT = click.IntRange(1, 100)
_NODES_SHOWN = 20


@click.command()
@click.option("--pool", default="default", show_default=True, help="The node pool.")
@click.option("--strategy", type=_STRATEGY, help="Try only this strategy. Default: those of the pool.")
@click.option("--dry-run", is_flag=True, help="Show the moves and the expected gain, and change nothing.")
@target_options
def rebalance(target: Target, pool: str, strategy: str | None, dry_run: bool) -> int:
    """Plan or start a round of rebalancing.

    A dry run works in any pool. A real round needs a policy (`skerry pool rebalancing`), and keeps to its strategies,
    batch size and cooldown.

    \b
    Examples:
      skerry rebalance --dry-run
      skerry rebalance --dry-run --strategy consolidate
      skerry rebalance --pool web
    """
    plan = call(target, lambda client: client.pools.rebalance(pool, strategy=strategy or "", dry_run=dry_run))
    if target.output == "json":
        print_json(plan)
        return 0
    if moves := plan.moves:
        verb = "would move" if dry_run else "is moving"
        echo(f"pool {pool}: {plan.strategy} {verb} {len(moves)} allocation{'s' * (len(moves) > 1)}")
        _print_moves(moves)
    else:
        echo(f"pool {pool}: nothing to move")
    for note in plan.notes:
        echo(note)
    if plan.beneficiary:
        echo(f"{plan.beneficiary} then fits on {moves[0].source}")
    if before := plan.before:
        rows = [("now", before), ("expected", plan.after or before)][: 1 + bool(moves)]
        echo()
        print_table(
            ("cpu load", "highest", "mean", "deviation", "nodes in use"),
            [
                [when, *(f"{percent:.1f}%" for percent in (load.highest, load.mean, load.deviation)), load.nodes_in_use]
                for when, load in rows
            ],
        )
    if idle := plan.idle_nodes:
        more = f" and {len(idle) - _NODES_SHOWN} more" if idle[_NODES_SHOWN:] else ""
        echo(f"can be powered off: {', '.join(idle[:_NODES_SHOWN])}{more}")
    return 0


@click.command("rebalancing")
@click.argument("name")
@click.option("--strategy", "strategies", type=_STRATEGY, multiple=True, help="A strategy to enable. Repeatable.")
@click.option("--score-load", is_flag=True, help="Also place new allocations by measured load.")
@click.option("--off", is_flag=True, help="Turn rebalancing and the load score off.")
@click.option("--manual", is_flag=True, help="Move only when `skerry rebalance` asks for a round.")
@click.option("--max-moves", type=click.IntRange(1, 64), help="Moves per round. Default: 5.")
@click.option("--cooldown", "cooldown_seconds", type=_SECONDS, metavar="SECONDS", help="Between rounds. Default: 60.")
@click.option(
    "--min-age",
    "min_age_seconds",
    type=click.IntRange(0, 86_400),
    metavar="SECONDS",
    help="How long an allocation stays before it is moved by load. Default: 300.",
)
@click.option(
    "--window", "window_seconds", type=_SECONDS, metavar="SECONDS", help="Load is averaged over this. Default: 1200."
)
@click.option(
    "--tolerance",
    "tolerance_percent",
    type=_PERCENT,
    metavar="PERCENT",
    help="The gap between nodes that balance accepts, relative to the mean load. Default: 30.",
)
@click.option(
    "--target-load",
    "target_percent",
    type=_PERCENT,
    metavar="PERCENT",
    help="The CPU load up to which consolidate fills a node. Default: 70.",
)
@click.option(
    "--forecast",
    "lead_seconds",
    type=click.IntRange(0, 18_000),
    metavar="SECONDS",
    help="Plan for the highest load that is forecast within this time.",
)
@target_options
def set_rebalancing(
    target: Target,
    name: str,
    strategies: tuple[str, ...],
    score_load: bool,
    off: bool,
    manual: bool,
    lead_seconds: int | None,
    **limits: int | None,
) -> int:
    """Replace a pool's rebalancing policy. Omitted options return to their defaults.

    \b
    Examples:
      skerry pool rebalancing default --strategy balance --strategy defragment
      skerry pool rebalancing batch --strategy consolidate --target-load 60
      skerry pool rebalancing default --off
    """
    if off == bool(strategies or score_load):
        raise UsageError(
            "give either --strategy or --score-load, or --off", hint="see `skerry pool rebalancing --help`"
        )
    policy = if_set(strategies=list(dict.fromkeys(strategies)), score_load=score_load)
    policy |= unless(True, automatic=not manual) | if_set(**limits)
    if lead_seconds is not None:
        policy["forecast"] = {"leadSeconds": lead_seconds}
    response = call(target, lambda client: client.pools.set_rebalancing(name, policy))
    return print_result(target, response, f"pool {name}: {response.outcome}")


def print_rebalancing(pool: PoolSummary) -> None:
    """Print the policy and the last round of a pool, as `skerry pool show` does."""
    policy = pool.rebalance
    text = ", ".join(policy.strategies) or "off"
    if policy.strategies:
        text += f"; at most {policy.max_moves} moves every {policy.cooldown_seconds} s"
        text += "" if policy.automatic else ", on request"
    echo(f"rebalance  {text}{'; placement by measured load' * policy.score_load}")
    if last := pool.last_round:
        echo(f"last round {time.strftime('%b %d %H:%M:%S', time.localtime(last.time_ms / 1000))}")
        _print_moves(last.moves)


def _print_moves(moves: tuple[Move, ...]) -> None:
    rows = [[move.allocation, move.source, move.target, move.reason] for move in moves]
    print_table(("allocation", "from", "to", "why"), rows)

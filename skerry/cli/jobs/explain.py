"""``skerry explain``: show the reasons for a job's placement and replica count."""

from __future__ import annotations

import click

from scheduler.model.choices import RECORDED_PER_JOB
from scheduler.model.features.autoscaling import AutoscalingStatus, format_amount
from scheduler.model.responses.explain import DriverChoice, Explanation, NodeScore
from scheduler.model.units import format_cpu, format_memory
from skerry.cli.common import (
    Target,
    call,
    note_provisional,
    target_options,
)
from skerry.cli.completion import job_argument
from skerry.cli.jobs.formatting import format_utc_time, print_decisions
from skerry.cli.jobs.wait import TERMINAL_STATES
from skerry.cli.output import (
    echo,
    print_json,
    print_note,
    print_table,
)

DECISIONS_SHOWN = 5


def _print_autoscaling(status: AutoscalingStatus) -> None:
    echo(f"\nautoscaled from {status.min_replicas} to {status.max_replicas} replicas, now {status.replicas}")
    print_note(status.reason)
    rows = [
        [
            metric.name,
            format_amount(metric.name, metric.total),
            format_amount(metric.name, metric.target),
            metric.missing,
        ]
        for metric in status.metrics
    ]
    if rows:
        print_table(("metric", "total", "target", "missing"), rows)
    if forecast := status.forecast:
        echo(f"forecast: {forecast.state}; {forecast.problem or format(forecast.error, '.0%') + ' error'}")
    print_decisions(status.decisions[:DECISIONS_SHOWN])


@click.command()
@job_argument
@target_options
def explain(target: Target, name: str) -> int:
    """Explain why JOB was placed where it is, why it moved, or why it is pending.

    Shows the decision that placed each of the job's first 10 allocations, with the scores at that time. Then it shows
    the result for each node now, and the node that comes closest to fitting. For an autoscaled job, it also shows
    the metrics, the forecast's error, and the reasons for the current count and its latest changes.

    \b
    Examples:
      skerry explain web
    """
    response = call(target, lambda client: client.jobs.explain(name))
    if target.output == "json":
        print_json(response)
        return 0
    print_note(response.reason)
    note_provisional(response)
    if response.state not in TERMINAL_STATES and response.allocation is not None:
        _print_placement(response)
        if choice := response.drivers:
            _print_drivers(choice)
    else:
        _print_reasons(response)
    if (status := response.autoscaling) and status.enabled:
        _print_autoscaling(status)
    return 0


def _print_reasons(response: Explanation) -> None:
    if not response.placements:
        return
    is_partial = response.counts.get("replicas", 0) > RECORDED_PER_JOB
    scope = f" (recorded only for the first {RECORDED_PER_JOB} allocations)" if is_partial else ""
    echo(f"\nas decided at placement{scope}:")
    for placement in response.placements:
        planner = f" by {placement.decided_by}" if placement.decided_by else ""
        echo(f"{placement.allocation} on {placement.node}, at {format_utc_time(placement.placed_ms)}{planner}")
        echo(f"  {placement.why}")
        for row in placement.compared:
            free = f"{row.cpu_free_percent}% of CPU and {row.memory_free_percent}% of memory free"
            echo(f"  {row.node}: score {row.score_percent:.1f}%, {free}, {row.peers} of this job's allocations")


def _print_placement(response: Explanation) -> None:
    if (nearest := response.nearest) and nearest.change not in response.reason:
        echo(f"nearest: {nearest.node}: {nearest.change}")
    if response.revisions:
        print()
        print_table(("allocation", "revision"), list(response.revisions.items()))
    _print_reasons(response)
    if replaced := response.replaced:
        echo("\nmoved or restarted, newest first:")
        moves = [(row.allocation, row.source, row.destination, row.why) for row in replaced]
        print_table(("allocation", "from", "to", "why"), moves)
    rejected = [
        (row.node, row.filter, _format_amount_of(row.filter, row.need), _format_amount_of(row.filter, row.have))
        for row in response.nodes
        if row.filter
    ]
    if rejected:
        print()
        print_table(("node", "filter", "need", "have"), rejected)
    if response.scores:
        echo(f"\nnodes that fit {response.allocation} now, best first by profile {response.profile}:")
        print_table(("node", "score", "parts"), [_score_row(row) for row in response.scores])
    if 0 < len(response.nodes) < (total := response.counts.get("nodes", 0)):
        print_note(f"each table has at most {len(response.nodes)} of the {total:,} nodes")
    if why := response.profile_reason:
        print_note(why)


def _format_amount_of(filter_name: str, amount: int | str | None) -> str:
    formatters = {"cpu": format_cpu, "memory": format_memory, "ephemeral-storage": format_memory}
    return formatters[filter_name](amount) if filter_name in formatters and isinstance(amount, int) else str(amount)


def _print_drivers(choice: DriverChoice) -> None:
    weight = choice.security_weight
    echo(f"\ndrivers on {choice.node}, scored as {weight:g} x security + {1 - weight:g} x performance:")
    rows = [
        [
            row.driver,
            row.isolation,
            row.security,
            row.start_ms and f"{row.start_ms} ms",
            row.memory_kib and f"{row.memory_kib / 1024:.2f} MiB",
            row.performance,
            row.score,
            "chosen" if row.driver == choice.chosen else "excluded" if row.excluded else "",
        ]
        for row in choice.table
    ]
    print_table(("driver", "isolation", "security", "start", "memory", "performance", "score", "result"), rows)
    for row in choice.table:
        if row.excluded:
            echo(f"  {row.driver}: {row.excluded}")


def _score_row(row: NodeScore) -> tuple[str, str, str]:
    texts = {name: f"{name} {value / row.of:.0%}" for name, value in row.parts.items()}
    texts |= {name: f"{texts.get(name, name)} ({value})" for name, value in row.values.items()}
    parts = ", ".join(texts.values())
    return row.node, f"{row.score / row.of:.1%}", parts

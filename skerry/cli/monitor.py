"""Commands that show what a cluster is doing: ``skerry status``, ``events`` and ``top``."""

from __future__ import annotations

import asyncio
import re
import sys
import time
from collections import deque
from collections.abc import Callable

import click
from msgspec.structs import asdict

from cluster.errors import SkerryError
from scheduler.model.responses.nodes import NodeSummary
from scheduler.model.responses.status import ReplicaSummary
from scheduler.model.responses.usage import AllocationUsageRow, CpuAndMemory, NodeUsageRow, UsageLimits
from skerry.cli.common import Target, call, namespace_filter, target_options, watch_option
from skerry.cli.completion import complete_jobs, complete_nodes
from skerry.cli.output import WATCH_INTERVAL_S, echo, escape_controls, print_json, print_note, print_table, progress
from skerry.client.client import Client
from skerry.client.event_text import INTERNAL_KINDS, Event, describe, matches, some_names
from skerry.errors import FAILED, OK

job_filter = click.option("--job", metavar="JOB", default="", shell_complete=complete_jobs, help="Only show this job.")
node_filter = click.option(
    "--node", metavar="NODE", default="", shell_complete=complete_nodes, help="Only show this node."
)


def _split_job(namespace: str, job: str) -> tuple[str, str]:
    """Return the (namespace, job name) that ``-n`` and ``--job`` select; "" selects all."""
    named, _, name = job.rpartition("/")
    if named and namespace not in ("", named):
        raise click.UsageError(f"{job} is not in the namespace {namespace}")
    return named or namespace or ("default" if name else ""), name


# --- status ---


@click.command()
@target_options
@watch_option
def status(target: Target) -> int:
    """Show the health of the cluster, its replicas and its nodes.

    The cluster is healthy, degraded (it accepts writes but has alerts, such as a replica or node that is down) or
    unavailable (it has no quorum, so only jobs with consistency: available can be changed). Exits 1 when it is
    unavailable. A node is provisional while it takes such jobs from a replica without a quorum.

    Relayed routes between replicas are listed with their round-trip times. With -o wide, all routes are.
    Only the first 100 nodes are listed, but alerts cover all of them.

    \b
    Examples:
      skerry status
      skerry status --watch -o wide
    """
    response = call(target, lambda client: client.cluster.status(digest=target.output != "table"))
    if target.output == "json":
        print_json(response)
        return OK if response.available else FAILED
    echo(response.summary)
    for alert in response.alerts:
        print_note(f"alert: {alert}")
    for warning in response.warnings:
        print_note(f"warning: {warning}")
    print()
    wide = ("election timeout ms", "clock error", "digest")
    print_table(
        ("replica", "role", "term", "committed", "applied", "state", "version", *wide),
        [_replica_row(replica) for replica in response.replicas],
        hide=target.unless_wide(*wide),
    )
    _print_routes(response.replicas, wide=target.output == "wide")
    print()
    print_table(
        ("node", "state", "ready", "owner", "session", "isolation"),
        [
            [
                n.id,
                node_state(n),
                f"{n.ready}/{n.allocations}",
                n.owner,
                n.provisional_session or n.session,
                format_isolation(n, target),
            ]
            for n in response.nodes
        ],
    )
    if response.next_token:
        counts = response.node_counts
        totals = ("total", "connected", "allocations")
        by_state = {state: count for state, count in asdict(counts).items() if state not in totals}
        states = ", ".join(f"{count:,} {state}" for state, count in by_state.items() if count)
        echo(f"{len(response.nodes)} of {counts.total:,} nodes are listed ({states}); see `skerry node ls`")
    for why, names in isolation_problems(response.nodes, brief=target.output != "wide").items():
        print_note(f"note: {names}: {why}")
    return OK if response.available else FAILED


def _replica_row(replica: ReplicaSummary) -> list[object]:
    reported = [
        replica.term,
        replica.commit_index,
        replica.applied_index,
        replica.state,
        replica.program,
        replica.election_timeout_ms,
        format_clock_error(replica.clock_error_us),
        replica.digest,
    ]
    return [replica.id, replica.role, *(None if replica.role == "unreachable" else cell for cell in reported)]


def _print_routes(replicas: list[ReplicaSummary], *, wide: bool) -> None:
    """Print the routes between replicas: the relayed ones or, if `wide`, all."""
    rows = [
        [
            row.id,
            route.to,
            ", ".join(route.via) or None,
            "no response" if route.round_trip_ms is None else f"{route.round_trip_ms:.1f} ms",
            "up" if route.direct else "down",
            row.topology,
        ]
        for row in replicas
        for route in row.routes
        if wide or route.via
    ]
    if rows:
        print()
        print_table(("from", "to", "via", "round trip", "direct link", "topology"), rows)


def node_state(node: NodeSummary) -> str:
    """Return a node's state, ``provisional``, ``unhealthy``, or ``disconnected`` until it counts as lost."""
    if node.provisional_session:
        return "provisional"
    state = "unhealthy" if node.failing_check and node.state == "ready" else node.state
    return state if node.connected or state == "lost" else "disconnected"


def format_isolation(node: NodeSummary, target: Target) -> str:
    """Return ``full`` or ``degraded``; with ``-o wide``, the features in use."""
    level = node.isolation.level
    return "full" if level.startswith("cgroup") and target.output != "wide" else level


def format_clock_error(error_us: int | None) -> str:
    """Format the bound on a clock's error."""
    return "unknown" if error_us is None else f"±{error_us / 1000:.1f}ms"


def isolation_problems(nodes: list[NodeSummary], *, brief: bool = False) -> dict[str, str]:
    """Map each problem that nodes report about their isolation or network to a short list of those nodes."""
    affected: dict[str, list[str]] = {}
    for node in nodes:
        if why := node.isolation.why:
            affected.setdefault(_shorten_problems(why) if brief else why, []).append(node.id)
    return {why: some_names(names) for why, names in affected.items()}


def _shorten_problems(why: str) -> str:
    """Reduce each ``no FEATURE (cause): effect`` to ``no FEATURE``. A cause has paths that differ between nodes."""
    problems: list[str] = []
    for part in why.split("; "):
        is_inside_cause = problems and problems[-1].count("(") > problems[-1].count(")")
        if is_inside_cause:
            problems[-1] += f"; {part}"
        else:
            problems.append(part)
    short = "; ".join(re.sub(r"(?s)^(no [\w ]+) \(.*", r"\1", problem) for problem in problems)
    return why if short == why else f"{short} (-o wide shows causes and effects)"


# --- events ---


@click.command()
@job_filter
@node_filter
@namespace_filter
@click.option(
    "--tail", type=click.IntRange(0), default=50, show_default=True, help="How many of the latest events to print."
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events, also across a change of leader.")
@target_options
def events(target: Target, job: str, node: str, namespace: str, tail: int, follow: bool) -> int:
    """Print what happened in the cluster, oldest first: submissions, placements, exits, rollouts and node changes.

    Replicas keep recent events in memory only. With -o wide, each line has its log index, and internal events such as
    client sessions are included. With -o json, prints one object per line.

    \b
    Examples:
      skerry events --job web --follow
      skerry events --node a1 --tail 200
    """
    namespace, job = _split_job(namespace, job)

    def wanted(event: Event) -> bool:
        if event["k"] in ("heartbeat", "gap") or (event["k"] in INTERNAL_KINDS and target.output == "table"):
            return False
        return matches(event, namespace, job, node)

    def show(event: Event) -> None:
        print_json(event) if target.output == "json" else echo(format_event(event, wide=target.output == "wide"))
        sys.stdout.flush()

    call(target, lambda client: read_events(client, wanted, show, tail, follow=follow))
    return OK


async def read_events(
    client: Client, wanted: Callable[[Event], bool], show: Callable[[Event], None], tail: int, *, follow: bool
) -> None:
    """Show the last `tail` wanted events and, with `follow`, all later ones, retrying while the cluster is down."""
    latest: deque[Event] = deque(maxlen=tail)
    index = found = 0
    async for event in client.events.stream(follow=False):
        index = event["index"]
        if wanted(event):
            latest.append(event)
            found += 1
    if found > tail > 0:
        progress(f"{found - tail} earlier events are not shown; raise --tail to see them")
    elif not found and not follow:
        progress("no events found")
    for event in latest:
        show(event)
    connected = True
    while follow:
        try:
            async for event in client.events.stream(since=index):
                index, connected = max(index, event["index"]), True
                if wanted(event):
                    show(event)
                elif event["k"] == "gap" and "since" in event:
                    progress(f"some events up to index {index} are no longer available")
        except SkerryError as error:
            if not error.retryable:
                raise
            if connected:
                progress(f"retrying: {error.message}")
            connected = False
        await asyncio.sleep(WATCH_INTERVAL_S)


def format_event(event: Event, *, wide: bool = False) -> str:
    """Format an event as its local time, its subject and a message."""
    subject, message = describe(event)
    when = time.strftime("%b %d %H:%M:%S", time.localtime(event["time_ms"] / 1000)) if "time_ms" in event else "-"
    index = f"{event['index']:>7}  " if wide else ""
    return escape_controls(f"{when:<15}  {index}{subject:<27}  {message}", keep_colours=False)


# --- top ---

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
    namespace, job = _split_job(namespace, job)
    response = call(
        target, lambda client: client.cluster.usage(namespace=namespace, job=job, node=node, sort=sort, limit=limit)
    )
    if target.output == "json":
        print_json(response)
        return OK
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
        if response.truncated:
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

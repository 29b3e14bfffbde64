"""``skerry status``: show the health of the replicas and nodes."""

from __future__ import annotations

import re

import click
from msgspec.structs import asdict

from cluster.errors import Forbidden
from scheduler.model.responses.nodes import NodeSummary
from scheduler.model.responses.status import FailingJobs, FailingJobsResponse, ReplicaSummary, StatusResponse
from skerry.cli.common import Target, call, target_options, watch_option
from skerry.cli.output import echo, format_age, print_json, print_note, print_table
from skerry.client.client import Client
from skerry.client.event_text import some_names
from skerry.errors import FAILED, OK, ApiError

JOBS_LISTED_MAX = 20


@click.command()
@target_options
@watch_option
def status(target: Target) -> int:
    """Show the health of the cluster, its replicas and its nodes, and the jobs that fail.

    The cluster is healthy, degraded (it accepts writes but has alerts, such as a replica or node that is down) or
    unavailable (it has no quorum, so only jobs with consistency: available can be changed). Exits 1 when it is
    unavailable. A node is provisional while it takes such jobs from a replica without a quorum.

    Services and system jobs in which no allocation has stayed ready for 10 seconds are listed, and so are stalled
    rollouts. They change neither the cluster's health nor the exit code. A token that is limited to namespaces sees
    only these jobs, and only in its namespaces.

    Relayed routes between replicas are listed with their round-trip times. With -o wide, all routes are.
    Only the first 100 nodes are listed, but alerts cover all of them.

    \b
    Examples:
      skerry status
      skerry status --watch -o wide
    """
    response = call(target, lambda client: _read_status(client, digest=target.output != "table"))
    if isinstance(response, FailingJobsResponse):
        if target.output == "json":
            print_json(response)
        else:
            echo("this token is limited to namespaces, so only their jobs are checked")
            if not _print_failing_jobs(response.jobs, response.time_ms, target):
                echo("no job is unready, and no rollout has stalled")
        return OK
    if target.output == "json":
        print_json(response)
        return OK if response.available else FAILED
    echo(response.summary)
    for alert in response.alerts:
        print_note(f"alert: {alert}")
    for warning in response.warnings:
        print_note(f"warning: {warning}")
    if response.jobs:
        _print_failing_jobs(response.jobs, response.time_ms, target)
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


async def _read_status(client: Client, *, digest: bool) -> StatusResponse | FailingJobsResponse:
    """Return the cluster's status, or only the failing jobs if the token is limited to namespaces."""
    try:
        return await client.cluster.status(digest=digest)
    except ApiError as error:
        if error.code != Forbidden.code:
            raise
    return await client.cluster.failing_jobs()


def _print_failing_jobs(jobs: FailingJobs, now_ms: int, target: Target) -> bool:
    """Print a line for each failing job, and return whether there was anything to print."""
    limit = None if target.output == "wide" else JOBS_LISTED_MAX
    unready, stalled = jobs.unready[:limit], jobs.stalled[:limit]
    lines = [
        f"job {entry.job}: no ready allocation for {format_age(entry.since_ms, now_ms)} ({entry.state})"
        for entry in unready
    ]
    for entry in stalled:
        progress = f"{entry.rollout.updated}/{entry.replicas} updated, {entry.rollout.ready}/{entry.replicas} ready"
        lines.append(f"job {entry.job}: rollout stalled ({progress})")
    for count, text in (
        (jobs.unready_total - len(unready), "more without a ready allocation"),
        (jobs.stalled_total - len(stalled), "more with a stalled rollout"),
        (jobs.rollouts_unchecked, "more with a rollout that was not checked"),
    ):
        if count:
            lines.append(f"jobs: {count:,} {text}")
    if unready or stalled:
        lines.append("hint: `skerry explain JOB` shows why")
    for line in lines:
        print_note(line)
    return bool(lines)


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

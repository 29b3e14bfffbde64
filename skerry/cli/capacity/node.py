"""``skerry node ls|show|cordon|drain|uncordon|rm|label|taint|untaint`` and ``skerry migrate``."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from http import HTTPStatus
from typing import TypeVar

import click
from msgspec import Struct, to_builtins
from msgspec.structs import replace

from cluster.config.quantities import UnitError
from cluster.serialization.encoding import if_set
from scheduler.model.containers.drivers import node_drivers
from scheduler.model.migration import RESTART, TIMEOUT_MS, TIMEOUT_MS_MAX, BatchState, MoveOutcome, Phase
from scheduler.model.responses.migrations import MigrationSummary
from scheduler.model.responses.nodes import (
    DisplacedJob,
    DrainBlocker,
    NodeResponse,
    NodeSummary,
    NodeWriteResponse,
    TiedAllocation,
)
from scheduler.model.types import TaintEffect, parse_label, parse_taint
from scheduler.model.units import format_gpu, format_memory
from skerry.cli.common import (
    POLL_S,
    Target,
    call,
    format_resources,
    namespaced_argument,
    print_allocations,
    print_list,
    print_result,
    target_options,
    wait_options,
    watch_option,
)
from skerry.cli.completion import complete_jobs, complete_nodes, node_argument
from skerry.cli.monitor.status import format_isolation, node_state
from skerry.cli.output import echo, format_age, print_json, print_note, progress, spinner
from skerry.client.client import Client
from skerry.errors import ApiError, MigrationFailed, NotPlaced, UsageError

T = TypeVar("T")
JOBS_NAMED = 3
TIED_NAMED = 20
ABORT_S = 30.0
"""How long to wait for the outcome of a migration after its deadline."""


class _ExplainedJob(DisplacedJob, frozen=True, kw_only=True):
    why: str


class _DrainStatus(Struct, frozen=True, kw_only=True):
    """What a drain has left to do. `allocations` are the IDs of those still on the node."""

    allocations: list[str]
    waits_for: list[DrainBlocker]
    displaced: list[DisplacedJob]
    tied: list[TiedAllocation]
    lost: bool


@click.group()
def node() -> None:
    """Inspect, cordon, drain, remove, label and taint nodes.

    \b
    Examples:
      skerry node ls
      skerry node drain a1 --wait
    """


@node.command("ls")
@target_options
@watch_option
def list_nodes(target: Target) -> int:
    """List nodes with their ready allocations, and the share of their CPU and memory that is allocated.

    \b
    Examples:
      skerry node ls
      skerry node ls -o wide
    """
    response = call(target, lambda client: client.nodes.list())
    rows = (
        [
            n.id,
            n.pool,
            node_state(n) + _drain_summary(n),
            f"{n.ready}/{n.allocations}",
            _share(n, "cpu"),
            _share(n, "memory"),
            format_age(n.created_ms),
            ", ".join(n.taints),
            n.address,
            format_resources(n.offered),
            format_resources(n.allocated) + " (over)" * bool(n.overallocated),
            format_isolation(n, target),
            ", ".join(node_drivers(n.labels)),
        ]
        for n in response.nodes
    )
    wide = ("address", "offered", "allocated", "isolation", "drivers")
    columns = ("node", "pool", "state", "ready", "cpu", "memory", "age", "taints", *wide)
    return print_list(target, response, columns, rows, wide=wide)


def _share(node: NodeSummary, resource: str) -> str:
    key = {"cpu": "cpu_millicores", "memory": "memory_bytes"}[resource]
    offered, held = max(1, node.offered[key]), (node.held or {}).get(key, 0)
    share = f"{node.allocated[key] / offered:.0%}" + f" +{held / offered:.0%} held" * bool(held)
    return share + " (over)" * (resource in node.overallocated)


def _drain_summary(node: NodeSummary) -> str:
    """Summarize the jobs that a drain is waiting for, for a table cell."""
    jobs = [wait.job for wait in node.waits_for or ()]
    return f", waits for {', '.join(jobs[:JOBS_NAMED])}{' …' if jobs[JOBS_NAMED:] else ''}" if jobs else ""


@node.command("show")
@node_argument
@target_options
@watch_option
def show_node(target: Target, name: str) -> int:
    """Show a node's subnet, capacity, usage and allocations.

    \b
    Examples:
      skerry node show a1
    """
    response = call(target, lambda client: client.nodes.get(name))
    if target.output == "json":
        print_json(response)
        return 0
    _print_condition(response)
    echo(f"pool       {response.pool}")
    echo(f"address    {response.address}")
    if response.subnet:
        echo(f"subnet     {response.subnet}, {response.free_addresses} addresses free")
    if response.site:
        echo(f"site       {response.site}")
    if price := response.price:
        echo(f"price      {price.per_hour:g} per hour, {price.billing}")
    if power := response.power:
        echo(f"power      {power.watts[0]:g} W idle, {power.watts[-1]:g} W at full load")
    _print_capacity(response)
    echo(f"drivers    {', '.join(node_drivers(response.labels))}")
    echo(f"labels     {', '.join(f'{key}={value}' for key, value in response.labels.items())}")
    echo(f"taints     {', '.join(response.taints) or 'none'}")
    used = response.used
    if used is None:
        echo("used       not reported yet")
    else:
        echo(f"used       {used.cpu_ns / 1e9:,.1f} s of CPU time so far, {used.memory_bytes / (1 << 20):.0f} MiB")
    if response.allocations:
        print()
        print_allocations(target, response.allocations, hide=("node", "revision", "last exit"))
    return 0


def _print_condition(response: NodeResponse) -> None:
    """Print a node's state, what a drain is waiting for, and why its isolation is reduced."""
    # A failing health check is not a state of its own in the API, but "ready" would mislead.
    state = "unhealthy" if response.failing_check and response.state == "ready" else response.state
    echo(f"node {response.id}: {state}, isolation {response.isolation.level}")
    for line in (*_drain_details(response), *_tied_details(response)):
        echo(f"  {line}")
    if (drain := response.live_drain) and drain.state != BatchState.DONE:
        detail = drain.error or f"{drain.waiting} allocation(s) wait for their turn"
        echo(f"  live drain {drain.state}: {detail}")
    if response.isolation.why:
        print_note(f"  {response.isolation.why}")


def _print_capacity(response: NodeResponse) -> None:
    """Print the resources that a node has, offers to the scheduler and has allocated."""
    echo(f"capacity   {format_resources(response.capacity)}")
    if response.offered != response.capacity:
        echo(f"offered    {format_resources(response.offered)}")
    echo(f"allocated  {format_resources(response.allocated)}")
    if response.held:
        echo(f"held       {format_resources(response.held)}, for allocations that are about to start")
    if over := response.overallocated:
        echo(f"  more {' and '.join(over)} allocated than offered: new allocations wait until enough is freed")
    if cpus := response.exclusive_cpus:
        free = ", ".join(f"{left} of {total}" for left, total in zip(cpus.free, cpus.total, strict=True))
        echo(f"cpus       static, {cpus.topology_policy}; free per NUMA node: {free}")
        for memory in cpus.memory:
            numa_nodes = "+".join(map(str, memory.numa_nodes))
            echo(f"  NUMA node {numa_nodes}: {format_memory(memory.free_bytes)} of memory can still be bound")
    if gpus := response.gpus:
        free = ", ".join(format_gpu(left) for left in gpus.free_thousandths)
        echo(f"gpus       {len(gpus.free_thousandths)} {gpus.model}, free per GPU: {free}")


@node.command("cordon")
@node_argument
@target_options
def cordon_node(target: Target, name: str) -> int:
    """Mark the node as unschedulable. Running allocations are not affected.

    \b
    Examples:
      skerry node cordon a1
    """
    return _set_cordon(target, name, on=True)


@node.command("drain")
@node_argument
@click.option("--live", is_flag=True, help="First migrate the allocations that can keep their memory, one at a time.")
@wait_options("Wait until the node is empty and its services run elsewhere.", default_s=600.0)
@target_options
def drain_node(target: Target, name: str, live: bool, wait: bool, wait_s: float) -> int:
    """Cordon the node and move its allocations to other nodes.

    Services move as fast as their update strategy and disruption budget allow. Batch jobs are left to finish. To stop
    everything immediately, ignoring budgets, taint the node with drain=now:NoExecute.

    A service is stopped even if no other node has capacity, unless its disruption budget forbids that. --wait names
    such services, and exits 3 if the node is not empty or they are not ready by the timeout. It does not wait for
    allocations that are tied to the node, such as by a local volume: they are listed, and start again after uncordon.

    With --live, the node stays cordoned if an allocation that can keep its memory is not moved. Interrupting this
    command does not stop the drain: run it again to keep watching, or cancel the drain with `skerry node uncordon`.

    \b
    Examples:
      skerry node drain a1 --wait
      skerry node drain a1 --live --wait
    """
    response = call(target, lambda client: _drain_live(client, name) if live else client.nodes.drain(name))
    with spinner(f"draining {name}", shown=wait):
        left = call(target, lambda client: _wait_until_drained(client, name, wait_s if wait else 0.0))
    if target.output == "json":
        print_json(to_builtins(response) | to_builtins(left))
    else:
        is_empty = not left.allocations and not left.displaced
        echo(f"node {name}: drained, nothing is left on it" if is_empty else f"node {name}: draining")
        for line in (*_drain_details(left), *_tied_details(left)):
            echo(f"  {line}")
    return 0


async def _drain_live(client: Client, name: str) -> NodeWriteResponse:
    """Begin or join the live drain of a node, and print its progress until the node is draining.

    The cluster ends a live drain that has stalled, which limits this wait.

    Raises:
        MigrationFailed, ApiError: The live drain was cancelled, or failed and left the node cordoned.
    """
    response = await client.nodes.drain(name, live=True)
    printed: set[MoveOutcome] = set()
    while True:
        drain = (await client.nodes.get(name)).live_drain
        if drain is None:
            raise MigrationFailed(f"the live drain of {name} was cancelled", hint=f"see `skerry node show {name}`")
        for outcome in drain.outcomes:
            if outcome not in printed:
                printed.add(outcome)
                await _print_outcome(client, outcome)
        if drain.state is BatchState.DONE:
            return replace(response, outcome="draining", state="draining")
        if drain.state is BatchState.FAILED:
            hint = f"{name} stays cordoned; retry, or drain it without --live"
            if drain.code == MigrationFailed.code:
                raise MigrationFailed(drain.error, hint=hint)
            raise ApiError({"code": drain.code, "detail": drain.error, "hint": hint}, HTTPStatus.CONFLICT.value)
        await asyncio.sleep(POLL_S)


async def _print_outcome(client: Client, outcome: MoveOutcome) -> None:
    """Print what a live drain did with one allocation. A failure is left to the drain's own error."""
    if not outcome.migration:
        progress(outcome.why)
        return
    ended = await _watch_migration(client, outcome.allocation, outcome.migration, TIMEOUT_MS / 1000)
    if ended is not None and ended.phase == Phase.SUCCEEDED:
        progress(_describe_migration(ended))
    elif ended is not None and ended.note:
        progress(f"{outcome.allocation} is left to the drain: {ended.note}")


@click.command()
@namespaced_argument("allocation", "ALLOCATION", shell_complete=complete_jobs)
@click.option(
    "--to",
    "destination",
    default="",
    metavar="NODE",
    shell_complete=complete_nodes,
    help="The destination.  [default: the best other node]",
)
@click.option("--live-only", is_flag=True, help="Fail rather than restart the workload.")
@click.option(
    "--deadline",
    "deadline_s",
    type=click.FloatRange(1, TIMEOUT_MS_MAX / 1000),
    default=TIMEOUT_MS / 1000,
    show_default=True,
    metavar="SECONDS",
    help="Abort the migration if it takes longer.",
)
@target_options
def migrate(target: Target, allocation: str, destination: str, live_only: bool, deadline_s: float) -> int:
    """Move a running allocation to another node, and wait until it runs there.

    A gvisor or microvm workload keeps its memory. Any other service is restarted: the old copy stops once the new one
    is ready, or first if the job's on_disconnect is keep or stop. If the migration fails before it is committed, the
    workload continues where it was. Interrupting this command does not abort the migration.

    \b
    Examples:
      skerry migrate counter.0 --to a2
      skerry migrate web.1 --live-only
    """
    ended = call(target, lambda client: _migrate(client, allocation, destination, live_only, deadline_s))
    if ended.phase != Phase.SUCCEEDED:
        hint = f"`skerry job show {ended.allocation.rpartition('.')[0]}` shows where it runs now"
        raise MigrationFailed(f"{ended.allocation} was not migrated: {ended.error}", hint=hint)
    return print_result(target, ended, _describe_migration(ended))


async def _migrate(
    client: Client, allocation: str, destination: str, live_only: bool, deadline_s: float
) -> MigrationSummary:
    """Begin a migration, print its progress, and return its record once it has ended."""
    begun = await client.allocations.migrate(allocation, destination, live_only=live_only, timeout_s=deadline_s)
    ended = await _watch_migration(client, allocation, begun.id, deadline_s)
    if ended is None:
        raise NotPlaced("the result of the migration is no longer recorded", hint="see `skerry job show`")
    return ended


async def _watch_migration(client: Client, allocation: str, number: int, deadline_s: float) -> MigrationSummary | None:
    """Print a migration's progress, and return its record once it has ended, or None if it is no longer retained."""
    shown, give_up_s = "", asyncio.get_running_loop().time() + deadline_s + ABORT_S
    while asyncio.get_running_loop().time() < give_up_s:
        response = await client.allocations.migrations(allocation)
        by_id = {migration.id: migration for migration in response.migrations}
        migration = by_id.get(number)
        if migration is None or migration.phase in (Phase.SUCCEEDED, Phase.FAILED):
            return migration
        details = ": ".join(filter(None, (migration.phase, migration.error or response.progress)))
        line = f"{migration.allocation} from {migration.source} to {migration.destination}: {details}"
        if line != shown:
            progress(line)
            shown = line
        await asyncio.sleep(POLL_S)
    raise NotPlaced(f"the migration has not ended: {shown}", hint="check its nodes with `skerry node ls`")


def _describe_migration(migration: MigrationSummary) -> str:
    moved = f"{migration.allocation} moved from {migration.source} to {migration.destination}"
    downtime = f"downtime {migration.downtime_ms} ms" if migration.downtime_ms else "downtime unknown"
    if migration.live:
        size = f"{migration.size_bytes / (1 << 20):.1f} MiB"
        return f"{moved} with its memory (method {migration.method}, {size}, {downtime})"
    downtime = "no downtime" if migration.method == RESTART else downtime
    return f"{moved} and was restarted, because {migration.note} (method {migration.method}, {downtime})"


async def _wait_until_drained(client: Client, name: str, wait_s: float) -> _DrainStatus:
    """Wait up to `wait_s` until a draining node is empty, and return what is left."""
    left = await _drain_status(client, name)
    try:
        async with asyncio.timeout(wait_s) if wait_s else contextlib.nullcontext():
            last_printed = None
            while wait_s and (left.allocations or left.displaced):
                if left != last_printed:
                    parts = [f"{len(left.allocations)} left", *_drain_details(left)]
                    progress(f"  {'; '.join(parts)}")
                    last_printed = left
                await asyncio.sleep(POLL_S)
                left = await _drain_status(client, name)
    except TimeoutError:
        remaining = left.allocations
        reason = "; ".join(_drain_details(left)) or "their exits are not reported yet"
        if not remaining:
            raise NotPlaced(
                f"after {wait_s:g} s {name} is empty, but {reason}",
                hint=f"add capacity or fix the job, or undo the drain with `skerry node uncordon {name}`",
            ) from None
        if left.lost:
            raise NotPlaced(
                f"after {wait_s:g} s {name} is lost, so {len(remaining)} allocations may still run on it",
                hint=f"start its agent again, or switch the machine off and run `skerry node rm {name}`",
            ) from None
        raise NotPlaced(
            f"after {wait_s:g} s {len(remaining)} allocations are still on {name}: {reason}",
            hint=f"`skerry explain {remaining[0].rpartition('.')[0]}` shows the status; batch jobs are left to finish",
        ) from None
    return left


async def _drain_status(client: Client, name: str) -> _DrainStatus:
    """Return the allocations that are still on a node, the services that have not restarted elsewhere, and why."""
    node = await client.nodes.get(name)
    displaced = list(node.displaced or ())
    for position, service in enumerate(displaced[:JOBS_NAMED]):
        job = await client.jobs.get(service.job, limit=1)
        if job.state in ("restarting", "crash-looping", "failed"):
            why = f"{job.state}, see `skerry logs {service.job}`"
        else:
            why = job.reason or "not ready yet"
        displaced[position] = _ExplainedJob(job=service.job, allocations=service.allocations, why=why)
    return _DrainStatus(
        allocations=[attempt.id for attempt in node.allocations],
        waits_for=node.waits_for or [],
        displaced=displaced,
        tied=node.tied or [],
        lost=node.state == "lost",
    )


def _drain_details(node: NodeResponse | _DrainStatus) -> list[str]:
    """Describe what a drain is waiting for, one line per job."""
    jobs = node.waits_for or []
    lines = [f"waits for {wait.allocations} of {wait.job}: {wait.why}" for wait in jobs[:JOBS_NAMED]]
    if jobs[JOBS_NAMED:]:
        lines.append(f"and for {len(jobs) - JOBS_NAMED} other jobs")
    displaced = node.displaced or []
    for displacement in displaced[:JOBS_NAMED]:
        reason = (
            displacement.why if isinstance(displacement, _ExplainedJob) else f"see `skerry explain {displacement.job}`"
        )
        lines.append(f"{displacement.job} has {displacement.allocations} allocation(s) not running elsewhere: {reason}")
    if displaced[JOBS_NAMED:]:
        lines.append(f"so do {len(displaced) - JOBS_NAMED} other jobs (see `skerry node show -o json`)")
    return lines


def _tied_details(node: NodeResponse | _DrainStatus) -> list[str]:
    """Name the allocations that a drain has stopped and that can only wait for the node."""
    tied = node.tied or []
    lines = [f"{tie.allocation} waits for the node, because of {tie.why}" for tie in tied[:TIED_NAMED]]
    if tied[TIED_NAMED:]:
        lines.append(f"so do {len(tied) - TIED_NAMED} other allocations (see `skerry node show -o json`)")
    return lines


@node.command("uncordon")
@node_argument
@target_options
def uncordon_node(target: Target, name: str) -> int:
    """Make the node schedulable again.

    \b
    Examples:
      skerry node uncordon a1
    """
    return _set_cordon(target, name, on=False)


@node.command("rm")
@node_argument
@target_options
def remove_node(target: Target, name: str) -> int:
    """Remove a lost node permanently.

    Its allocations are rescheduled. Make sure that the machine is off, or they may run twice.

    \b
    Examples:
      skerry node rm a7
    """
    return _print_node_result(target, name, call(target, lambda client: client.nodes.remove(name)))


@node.command("label")
@node_argument
@click.argument("labels", nargs=-1, required=True, metavar="KEY=VALUE|KEY-...")
@target_options
def label_node(target: Target, name: str, labels: tuple[str, ...]) -> int:
    """Add labels to the node (KEY=VALUE), or remove them (KEY-).

    \b
    Examples:
      skerry node label a1 zone=west disk-
    """
    put = dict(_parse_argument(parse_label, text) for text in labels if not text.endswith("-"))
    remove = [text[:-1] for text in labels if text.endswith("-")]
    response = call(target, lambda client: client.nodes.label(name, put=put, remove=remove))
    return _print_node_result(target, name, response)


@node.command("taint")
@node_argument
@click.argument("taints", nargs=-1, required=True, metavar="KEY[=VALUE]:EFFECT...")
@target_options
def taint_node(target: Target, name: str, taints: tuple[str, ...]) -> int:
    """Add taints to the node.

    Jobs that do not tolerate a taint are kept away.

    EFFECT is NoSchedule, PreferNoSchedule or NoExecute. NoExecute also evicts running allocations.

    \b
    Examples:
      skerry node taint a1 dedicated=batch:NoSchedule
    """
    parsed = [_parse_argument(parse_taint, text) for text in taints]
    put = [{"key": taint.key, "effect": taint.effect.value, **if_set(value=taint.value)} for taint in parsed]
    response = call(target, lambda client: client.nodes.taint(name, put=put))
    return _print_node_result(target, name, response)


@node.command("untaint")
@node_argument
@click.argument("taints", nargs=-1, required=True, metavar="KEY[:EFFECT]...")
@target_options
def untaint_node(target: Target, name: str, taints: tuple[str, ...]) -> int:
    """Remove taints. Without EFFECT, removes every taint with that key.

    \b
    Examples:
      skerry node untaint a1 dedicated
    """
    remove = []
    for text in taints:
        key, _, effect = text.partition(":")
        if effect and effect not in tuple(TaintEffect):
            raise UsageError(f"{effect!r} is not an effect", hint=f"use one of {', '.join(TaintEffect)}, or omit it")
        remove.append({"key": key.partition("=")[0], **if_set(effect=effect)})
    response = call(target, lambda client: client.nodes.taint(name, remove=remove))
    return _print_node_result(target, name, response)


def _parse_argument(parse: Callable[[str], T], text: str) -> T:
    try:
        return parse(text)
    except UnitError as error:
        raise UsageError(str(error), hint=error.hint) from None


def _print_node_result(target: Target, name: str, response: NodeWriteResponse) -> int:
    return print_result(target, response, f"node {name}: {response.outcome}")


def _set_cordon(target: Target, name: str, *, on: bool) -> int:
    response = call(target, lambda client: client.nodes.cordon(name, on=on))
    return print_result(target, response, f"node {name}: {'cordoned' if on else 'ready'}")

"""``skerry events``: print what happened to jobs and nodes."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Callable

import click

from cluster.errors import SkerryError
from skerry.cli.common import Target, call, namespace_filter, target_options
from skerry.cli.monitor.filters import job_filter, node_filter, split_job_filter
from skerry.cli.output import WATCH_INTERVAL_S, echo, escape_controls, print_json, progress
from skerry.client.client import Client
from skerry.client.event_text import INTERNAL_KINDS, Event, describe, matches
from skerry.errors import OK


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

    Replicas keep only the recent events. With -o wide, each line has its log index, and internal events such as
    client sessions are included. With -o json, prints one object per line.

    \b
    Examples:
      skerry events --job web --follow
      skerry events --node a1 --tail 200
    """
    namespace, job = split_job_filter(namespace, job)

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

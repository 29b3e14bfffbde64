"""``skerry app``: list, inspect and remove applications. ``skerry run --app`` creates and updates them."""

from __future__ import annotations

import asyncio
import time

import click
from msgspec.structs import replace

from scheduler.jobspec.compose.project import skerry_name
from scheduler.model.responses.applications import ApplicationResponse, ApplicationSummary, ApplyResponse, MemberChange
from skerry.cli.common import (
    Target,
    call,
    namespace_filter,
    namespaced_argument,
    print_list,
    print_result,
    split_name,
    target_options,
    watch_option,
)
from skerry.cli.output import progress, spinner
from skerry.client.client import Client
from skerry.errors import FAILED, NOT_PLACED, OK, UsageError

VOLUME_POLL_S = 1.0
"""Longer than other polls, because each one is a dry run on the replica."""

application_argument = namespaced_argument("name", "APP")


@click.group()
def app() -> None:
    """List, inspect and remove applications.

    An application is what `skerry run --app` or a Compose file created: jobs, services, routes, network policies,
    secrets, config maps and volumes. APP is namespace/name. A bare name is looked up in the namespace default, and in
    the namespace of that name, where a Compose project is.

    \b
    Examples:
      skerry app ls
      skerry app rm shop
    """


@app.command("ls")
@namespace_filter
@target_options
@watch_option
def list_applications(target: Target, namespace: str) -> int:
    """List applications, with the numbers of their members.

    \b
    Examples:
      skerry app ls
    """
    response = call(target, lambda client: client.applications.list(namespace))
    columns = ("application", "jobs", "volumes", "other objects")
    return print_list(target, response, columns, map(_summary_row, response.applications))


def _summary_row(summary: ApplicationSummary) -> list[object]:
    jobs, volumes = summary.counts.get("job", 0), summary.counts.get("volume", 0)
    return [summary.application, jobs, volumes, sum(summary.counts.values()) - jobs - volumes]


@app.command("show")
@application_argument
@target_options
@watch_option
def show_application(target: Target, name: str) -> int:
    """List the members of an application, with the states of its jobs and volumes.

    \b
    Examples:
      skerry app show shop
    """
    response = call(target, lambda client: _find(client, name))
    rows = ([status.member.kind, status.member.id, status.state or "-"] for status in response.members)
    return print_list(target, response, ("kind", "name", "state"), rows)


@app.command("rm")
@application_argument
@click.option("--volumes", is_flag=True, help="Also remove the volumes that it created, and delete their data.")
@click.option(
    "--wait-timeout",
    "wait_s",
    type=click.FloatRange(0, 86_400),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait for the allocations to exit before their files are deleted.",
)
@target_options
def remove_application(target: Target, name: str, volumes: bool, wait_s: float) -> int:
    """Stop the jobs of an application, and remove its other members except volumes.

    A member that something outside the application uses is kept. The application is listed for as long as it has a
    member, such as a volume. Files that a Compose service wrote outside the project's volumes are deleted.

    \b
    Exit codes:
      0  success
      1  rejected, or a member was kept because it is in use
      3  a volume's allocation did not exit in time

    \b
    Examples:
      skerry app rm shop
      skerry app rm shop --volumes
    """

    async def remove(client: Client) -> ApplyResponse:
        namespace, bare = split_name((await _find(client, name)).application)
        deadline_s = time.monotonic() + wait_s
        response = await client.applications.remove(namespace, bare, volumes=volumes)
        while _is_waiting(response) and time.monotonic() < deadline_s:
            await asyncio.sleep(VOLUME_POLL_S)
            index = response.application_index
            later = await client.applications.remove(namespace, bare, volumes=volumes, expected_index=index)
            removed = [change for change in response.changes if change.outcome == "removed"]
            response = replace(later, changes=[*removed, *later.changes])
        return response

    with spinner("removing"):
        response = call(target, remove)
    print_result(target, response, "\n".join(map(format_member_change, response.changes)) or f"{name}: removed")
    outcomes = [change.outcome for change in response.changes]
    if "orphaned" in outcomes:
        progress(f"to delete the volumes and their data, run `skerry app rm {name} --volumes`")
    if "kept" in outcomes or _is_waiting(response):
        progress(f"application {name} is not completely removed; repeat the command once its members are unused")
    return FAILED if "kept" in outcomes else NOT_PLACED if _is_waiting(response) else OK


def _is_waiting(response: ApplyResponse) -> bool:
    return any(change.outcome == "waiting" for change in response.changes)


async def _find(client: Client, name: str) -> ApplicationResponse:
    """Return the application that the user means. Raises UsageError rather than guess."""
    if "/" not in name:
        listed = [summary.application for summary in (await client.applications.list()).applications]
        found = [application for application in listed if application in (f"default/{name}", f"{name}/{name}")]
        if len(found) > 1:
            raise UsageError(f"there are two applications {name}", hint=f"write {' or '.join(found)}")
        name = found[0] if found else name
    if (normal := skerry_name(name)) != name:
        hint = f"write {normal}; the name of a Compose project gets lower case, and hyphens for underscores"
        raise UsageError(f"{name} is not a valid application name", hint=hint)
    return await client.applications.get(*split_name(name))


def format_member_change(change: MemberChange) -> str:
    """Say in one line what happened to an object."""
    if change.outcome != "orphaned":
        return f"{change.member}: {change.outcome}" + (f" ({change.reason})" if change.reason else "")
    if change.member.kind == "volume":
        return f"{change.member}: kept"
    return f"{change.member}: kept (it is not in the files; --prune removes it)"

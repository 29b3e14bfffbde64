"""Job commands: ``skerry run``, ``stop``, ``explain`` and ``job ls|show|plan|update|history|promote|rollback``."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import msgspec

from scheduler.lifecycle import JobState
from skerry.cli.common import Target, call, print_json, print_table, target_options
from skerry.cli.run import last_exit, read_job_file, format_rollout, submit_and_wait
from skerry.client import Client, new_request_id
from skerry.limits import kernel_limits


@click.group()
def job() -> None:
    """Inspect, update and roll back jobs."""


@job.command("ls")
@click.option("--namespace", "-n", default="", help="Only list jobs in this namespace.")
@click.option("--state", type=click.Choice([state.value for state in JobState]), help="Only list jobs in this state.")
@target_options
def list_jobs(target: Target, namespace: str, state: str | None) -> int:
    """List jobs."""
    response = call(target, lambda client: client.jobs(namespace=namespace, state=state or ""))
    if target.output == "json":
        print_json(response)
    else:
        columns = ("job", "kind", "version", "replicas", "state", "failures")
        print_table(columns, [[row.get(c) for c in columns] for row in response["jobs"]])
        for row in response["jobs"]:
            if "quarantine" in row:
                print(f"{row['job']} is quarantined: {row['quarantine']}")
    return 0


@job.command("show")
@click.argument("name")
@click.option("--limits", is_flag=True, help="Show each process's cgroup limits (only on the same machine).")
@target_options
def show_job(target: Target, name: str, limits: bool) -> int:
    """Show a job and the latest attempt of each of its allocations.

    With --limits, exits 1 if a process's cgroup limits differ from the job's.
    """
    response = call(target, lambda client: client.job(name))
    mismatched = _add_kernel_limits(response) if limits else []
    if target.output == "json":
        print_json(response)
        return int(bool(mismatched))
    print(f"job {response['job']}: {response['state']}")
    if response["rollout"] and response["rollout"]["phase"] != "done":
        print(format_rollout(response))
    if "schedule" in response:
        print(_format_schedule(response))
    if budget := response.get("disruptionBudget"):
        print(f"disruption budget: {budget['available']} available, {budget['needed']} required")
    if response.get("reason"):
        print(response["reason"])
    print()
    print_table(
        ("allocation", "attempt", "node", "epoch", "state", "pid", "last exit"),
        [
            [a["id"], a["attempt"], a["node"], a["epoch"], a["state"], a.get("pid") or None, last_exit(a)]
            for a in response["allocations"]
        ],
    )
    if limits:
        _print_limits(response)
    return int(bool(mismatched))


def _format_schedule(response: dict[str, Any]) -> str:
    """Describe the schedule of a periodic job."""
    runs = [f"runs at {response['schedule']} ({response['timeZone']})"]
    for when, time_ms in (("last due", response["last_run_ms"]), ("next", response.get("next_run_ms"))):
        if time_ms:
            runs.append(f"{when} {_format_time(time_ms)}")
    return ", ".join(runs)


def _format_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")


@job.command("plan")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@target_options
def plan_job(target: Target, file: Path) -> int:
    """Dry-run FILE: show what would change and where allocations would be placed.

    Exits 1 if the job would be rejected, and 3 if some allocations would stay pending.
    """
    response = call(target, lambda client: client.plan(msgspec.to_builtins(read_job_file(file))))
    if target.output == "json":
        print_json(response)
    else:
        _print_plan(response)
    return 1 if response["code"] else 3 if response["waiting"] else 0


def _print_plan(response: dict[str, Any]) -> None:
    if response["code"]:
        print(f"job {response['job']} would be rejected: {response['reason']}\nhint: {response['hint']}")
        return
    print(f"job {response['job']} would be {response['outcome']}, as version {response['version']}")
    for change in response["changes"]:
        print(f"  {format_change(change)}")
    stops = {each["allocation"]: each["node"] for each in response["stops"]}
    places = {each["allocation"]: each["node"] for each in response["places"]}
    if due_ms := response.get("next_run_ms"):
        print(f"next run at {_format_time(due_ms)}{'; if it ran now:' if places or response['waiting'] else ''}")
    if stops or places:
        print()
        rows = [[name, stops.get(name), places.get(name)] for name in {**stops, **places}]
        print_table(("allocation", "stops on", "starts on"), rows)
    if response["steps"] > 1:
        print(f"\nin {response['steps']} steps, each after the previous one is ready")
    if response["waiting"]:
        print(f"\n{response['waiting']} would stay pending: {response['reason']}")


def format_change(change: dict[str, Any]) -> str:
    """Format a change to one job field."""
    return f"{change['field']}: {_format_value(change['before'])} → {_format_value(change['after'])}"


def _format_value(value: Any) -> str:
    """Format a value as it would appear in a YAML job file."""
    if value in (None, "", [], {}):
        return "-"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


@job.command("update")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--request-id", help="Idempotency key: retrying with the same ID updates the job only once.")
@click.option("--wait/--no-wait", "wait", default=False, help="Wait for the rollout to finish.")
@click.option(
    "--wait-timeout", "wait_s", type=click.FloatRange(0, 86_400), default=600.0, show_default=True,
    help="Seconds to wait.",
)  # fmt: skip
@target_options
def update_job(target: Target, file: Path, request_id: str | None, wait: bool, wait_s: float) -> int:
    """Update an existing job from FILE.

    Unlike `skerry run`, this never creates a job and never overwrites a concurrent change.
    """
    body: dict[str, Any] = msgspec.to_builtins(read_job_file(file))
    request = request_id or new_request_id()

    async def update(client: Client) -> dict[str, Any]:
        current = await client.job(f"{body['namespace']}/{body['name']}")
        return await submit_and_wait(client, body, request, wait, wait_s, expected_version=current["version"])

    return _print_job_result(target, {**call(target, update), "request_id": request})


@job.command("history")
@click.argument("name")
@target_options
def job_history(target: Target, name: str) -> int:
    """List the retained revisions of a job and what each changed, newest first."""
    response = call(target, lambda client: client.history(name))
    if target.output == "json":
        print_json(response)
        return 0
    rows = []
    for revision in response["revisions"]:
        when = _format_time(revision["time_ms"])
        rollback = f"rolled back from {revision['rolled_back_from']}" if revision["rolled_back_from"] else ""
        changed = [format_change(change) for change in revision["changes"]]
        rows.append([revision["version"], when, "yes" if revision["stable"] else "", rollback or "; ".join(changed)])
    print_table(("version", "since", "stable", "change"), rows)
    return 0


@job.command("promote")
@click.argument("name")
@click.option("--version", type=click.IntRange(1), help="The version to promote.  [default: the current one]")
@target_options
def promote_job(target: Target, name: str, version: int | None) -> int:
    """Promote the canaries, so that the rollout continues."""

    async def promote(client: Client) -> dict[str, Any]:
        return await client.promote(name, version or (await client.job(name))["version"])

    return _print_job_result(target, call(target, promote))


@job.command("rollback")
@click.argument("name")
@click.option(
    "--to", "version", type=click.IntRange(1), help="A version from `skerry job history`.  [default: the previous]"
)
@click.option("--request-id", help="Idempotency key: retrying with the same ID rolls back only once.")
@target_options
def rollback_job(target: Target, name: str, version: int | None, request_id: str | None) -> int:
    """Roll back to an earlier revision. This creates a new version and keeps the current replica count."""
    return _print_job_result(target, call(target, lambda client: client.rollback(name, version, request_id=request_id)))


def _print_job_result(target: Target, response: dict[str, Any]) -> int:
    if target.output == "json":
        print_json(response)
    else:
        print(f"job {response['job']} version {response['version']}, index {response['index']}: {response['outcome']}")
    return 0


def _add_kernel_limits(response: dict[str, Any]) -> list[str]:
    """Add the cgroup limits of each running allocation to `response`; return the IDs of those that differ from
    the job.
    """
    requested = response["limits"]
    mismatched = []
    for allocation in response["allocations"]:
        found = kernel_limits(allocation["pid"]) if allocation["state"] == "running" and allocation["pid"] else None
        if found is None:
            continue
        allocation["kernel"] = msgspec.to_builtins(found)
        matches = all(not requested[key] or getattr(found, key) == requested[key] for key in requested)
        allocation["kernel"]["equals_spec"] = matches
        if not matches:
            mismatched.append(allocation["id"])
    return mismatched


def _print_limits(response: dict[str, Any]) -> None:
    requested = response["limits"]
    keys = ("cpu_millicores", "memory_bytes", "pids")
    rows: list[list[Any]] = [["the job file", *(requested[key] or "no limit" for key in keys), ""]]
    for allocation in response["allocations"]:
        if kernel := allocation.get("kernel"):
            values = [kernel[key] if kernel[key] is not None else "no limit" for key in keys]
            verdict = "matches the job" if kernel["equals_spec"] else "DIFFERS from the job"
            rows.append([kernel["cgroup"], *values, verdict])
    print()
    print_table(("limits of", *keys, ""), rows)

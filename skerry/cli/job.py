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
from skerry.cli.run import last_exit, read_job_file, rollout_words, submit_and_wait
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
    answer = call(target, lambda client: client.jobs(namespace=namespace, state=state or ""))
    if target.output == "json":
        print_json(answer)
    else:
        columns = ("job", "kind", "version", "replicas", "state", "failures")
        print_table(columns, [[row.get(c) for c in columns] for row in answer["jobs"]])
        for row in answer["jobs"]:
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
    answer = call(target, lambda client: client.job(name))
    wrong = _add_kernel_limits(answer) if limits else []
    if target.output == "json":
        print_json(answer)
        return int(bool(wrong))
    print(f"job {answer['job']}: {answer['state']}")
    if answer["rollout"] and answer["rollout"]["phase"] != "done":
        print(rollout_words(answer))
    if "schedule" in answer:
        print(_timetable_words(answer))
    if budget := answer.get("disruptionBudget"):
        print(f"disruption budget: {budget['available']} available, {budget['needed']} required")
    if answer.get("reason"):
        print(answer["reason"])
    print()
    print_table(
        ("allocation", "attempt", "node", "epoch", "state", "pid", "last exit"),
        [
            [a["id"], a["attempt"], a["node"], a["epoch"], a["state"], a.get("pid") or None, last_exit(a)]
            for a in answer["allocations"]
        ],
    )
    if limits:
        _print_limits(answer)
    return int(bool(wrong))


def _timetable_words(answer: dict[str, Any]) -> str:
    """Describe the schedule of a periodic job."""
    runs = [f"runs at {answer['schedule']} ({answer['timeZone']})"]
    for when, time_ms in (("last due", answer["last_run_ms"]), ("next", answer.get("next_run_ms"))):
        if time_ms:
            runs.append(f"{when} {_moment(time_ms)}")
    return ", ".join(runs)


def _moment(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")


@job.command("plan")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@target_options
def plan_job(target: Target, file: Path) -> int:
    """Dry-run FILE: show what would change and where allocations would be placed.

    Exits 1 if the job would be rejected, and 3 if some allocations would stay pending.
    """
    answer = call(target, lambda client: client.plan(msgspec.to_builtins(read_job_file(file))))
    if target.output == "json":
        print_json(answer)
    else:
        _print_plan(answer)
    return 1 if answer["code"] else 3 if answer["waiting"] else 0


def _print_plan(answer: dict[str, Any]) -> None:
    if answer["code"]:
        print(f"job {answer['job']} would be rejected: {answer['reason']}\nhint: {answer['hint']}")
        return
    print(f"job {answer['job']} would be {answer['outcome']}, as version {answer['version']}")
    for change in answer["changes"]:
        print(f"  {change_words(change)}")
    stops = {each["allocation"]: each["node"] for each in answer["stops"]}
    places = {each["allocation"]: each["node"] for each in answer["places"]}
    if due_ms := answer.get("next_run_ms"):
        print(f"next run at {_moment(due_ms)}{'; if it ran now:' if places or answer['waiting'] else ''}")
    if stops or places:
        print()
        rows = [[name, stops.get(name), places.get(name)] for name in {**stops, **places}]
        print_table(("allocation", "stops on", "starts on"), rows)
    if answer["steps"] > 1:
        print(f"\nin {answer['steps']} steps, each after the previous one is ready")
    if answer["waiting"]:
        print(f"\n{answer['waiting']} would stay pending: {answer['reason']}")


def change_words(change: dict[str, Any]) -> str:
    """Format a change to one job field."""
    return f"{change['field']}: {_written(change['before'])} → {_written(change['after'])}"


def _written(value: Any) -> str:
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
        shown = await client.job(f"{body['namespace']}/{body['name']}")
        return await submit_and_wait(client, body, request, wait, wait_s, expected_version=shown["version"])

    return _told(target, {**call(target, update), "request_id": request})


@job.command("history")
@click.argument("name")
@target_options
def job_history(target: Target, name: str) -> int:
    """List the retained revisions of a job and what each changed, newest first."""
    answer = call(target, lambda client: client.history(name))
    if target.output == "json":
        print_json(answer)
        return 0
    rows = []
    for revision in answer["revisions"]:
        when = _moment(revision["time_ms"])
        why = f"rolled back from {revision['rolled_back_from']}" if revision["rolled_back_from"] else ""
        changed = [change_words(change) for change in revision["changes"]]
        rows.append([revision["version"], when, "yes" if revision["stable"] else "", why or "; ".join(changed)])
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

    return _told(target, call(target, promote))


@job.command("rollback")
@click.argument("name")
@click.option(
    "--to", "version", type=click.IntRange(1), help="A version from `skerry job history`.  [default: the previous]"
)
@click.option("--request-id", help="Idempotency key: retrying with the same ID rolls back only once.")
@target_options
def rollback_job(target: Target, name: str, version: int | None, request_id: str | None) -> int:
    """Roll back to an earlier revision. This creates a new version and keeps the current replica count."""
    return _told(target, call(target, lambda client: client.rollback(name, version, request_id=request_id)))


def _told(target: Target, answer: dict[str, Any]) -> int:
    if target.output == "json":
        print_json(answer)
    else:
        print(f"job {answer['job']} version {answer['version']}, index {answer['index']}: {answer['outcome']}")
    return 0


def _add_kernel_limits(answer: dict[str, Any]) -> list[str]:
    """Add the cgroup limits of each running allocation to `response`; return the IDs of those that differ from
    the job.
    """
    wanted = answer["limits"]
    wrong = []
    for allocation in answer["allocations"]:
        found = kernel_limits(allocation["pid"]) if allocation["state"] == "running" and allocation["pid"] else None
        if found is None:
            continue
        allocation["kernel"] = msgspec.to_builtins(found)
        held = all(not wanted[key] or getattr(found, key) == wanted[key] for key in wanted)
        allocation["kernel"]["equals_spec"] = held
        if not held:
            wrong.append(allocation["id"])
    return wrong


def _print_limits(answer: dict[str, Any]) -> None:
    wanted = answer["limits"]
    keys = ("cpu_millicores", "memory_bytes", "pids")
    rows: list[list[Any]] = [["the job file", *(wanted[key] or "no limit" for key in keys), ""]]
    for allocation in answer["allocations"]:
        if kernel := allocation.get("kernel"):
            values = [kernel[key] if kernel[key] is not None else "no limit" for key in keys]
            verdict = "matches the job" if kernel["equals_spec"] else "DIFFERS from the job"
            rows.append([kernel["cgroup"], *values, verdict])
    print()
    print_table(("limits of", *keys, ""), rows)

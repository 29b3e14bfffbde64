"""``skerry job ls|show|plan|update|history|promote|rollback``."""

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
    """List, show, plan, update jobs, and go back."""


@job.command("ls")
@click.option("--namespace", "-n", default="", help="Only those of this namespace.")
@click.option("--state", type=click.Choice([state.value for state in JobState]), help="Only those in this state.")
@target_options
def list_jobs(target: Target, namespace: str, state: str | None) -> int:
    """List all jobs, or some of them."""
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
@click.option("--limits", is_flag=True, help="Show what the kernel holds each process to (on its own machine).")
@target_options
def show_job(target: Target, name: str, limits: bool) -> int:
    """Show one job and the newest attempt of each of its allocations.

    With --limits exits 1 when a process is held to something else than its job asks for.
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
        print(f"disruption budget: {budget['available']} run, {budget['needed']} have to")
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
    """When a job runs that runs by the clock."""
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
    """Show what submitting FILE would do, and where its allocations would go.  Changes nothing.

    Exits 1 when the job would be refused, 3 when some of it would wait.
    """
    answer = call(target, lambda client: client.plan(msgspec.to_builtins(read_job_file(file))))
    if target.output == "json":
        print_json(answer)
    else:
        _print_plan(answer)
    return 1 if answer["code"] else 3 if answer["waiting"] else 0


def _print_plan(answer: dict[str, Any]) -> None:
    if answer["code"]:
        print(f"job {answer['job']} would be refused: {answer['reason']}\nhint: {answer['hint']}")
        return
    print(f"job {answer['job']} would be {answer['outcome']}, as version {answer['version']}")
    for change in answer["changes"]:
        print(f"  {change_words(change)}")
    stops = {each["allocation"]: each["node"] for each in answer["stops"]}
    places = {each["allocation"]: each["node"] for each in answer["places"]}
    if due_ms := answer.get("next_run_ms"):
        print(f"next run at {_moment(due_ms)}{'; one at this moment:' if places or answer['waiting'] else ''}")
    if stops or places:
        print()
        rows = [[name, stops.get(name), places.get(name)] for name in {**stops, **places}]
        print_table(("allocation", "stops on", "starts on"), rows)
    if answer["steps"] > 1:
        print(f"\nin {answer['steps']} steps, each once the one before is ready")
    if answer["waiting"]:
        print(f"\n{answer['waiting']} would wait: {answer['reason']}")


def change_words(change: dict[str, Any]) -> str:
    """A change of a job, in the words of its file."""
    return f"{change['field']}: {_written(change['before'])} → {_written(change['after'])}"


def _written(value: Any) -> str:
    """A value as a job file in YAML may have it."""
    if value in (None, "", [], {}):
        return "-"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


@job.command("update")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--request-id", help="Name this submission; the same id asked again is the same update.")
@click.option("--wait/--no-wait", "wait", default=False, help="Wait until the rollout is over.")
@click.option(
    "--wait-timeout", "wait_s", type=click.FloatRange(0, 86_400), default=600.0, show_default=True,
    help="Seconds to wait.",
)  # fmt: skip
@target_options
def update_job(target: Target, file: Path, request_id: str | None, wait: bool, wait_s: float) -> int:
    """Replace a job that exists by the one in FILE.

    Like `skerry run`, but refuses to create a job, and somebody else's change in between is not overwritten.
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
    """List the revisions of a job that are kept, newest first, with what each changed."""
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
@click.option("--version", type=click.IntRange(1), help="The version that was looked at; the present one if left out.")
@target_options
def promote_job(target: Target, name: str, version: int | None) -> int:
    """Let a rollout go on past its canaries."""

    async def promote(client: Client) -> dict[str, Any]:
        return await client.promote(name, version or (await client.job(name))["version"])

    return _told(target, call(target, promote))


@job.command("rollback")
@click.argument("name")
@click.option("--to", "version", type=click.IntRange(1), help="A version of `skerry job history`; else the one before.")
@click.option("--request-id", help="Name this call; the same id asked again is the same rollback.")
@target_options
def rollback_job(target: Target, name: str, version: int | None, request_id: str | None) -> int:
    """Submit an earlier revision again, as a new version in the job's present size."""
    return _told(target, call(target, lambda client: client.rollback(name, version, request_id=request_id)))


def _told(target: Target, answer: dict[str, Any]) -> int:
    if target.output == "json":
        print_json(answer)
    else:
        print(f"job {answer['job']} version {answer['version']}, index {answer['index']}: {answer['outcome']}")
    return 0


def _add_kernel_limits(answer: dict[str, Any]) -> list[str]:
    """Put what the kernel says beside each running attempt; returns the ids where it is not the spec's."""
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
            verdict = "as the job asks" if kernel["equals_spec"] else "NOT as the job asks"
            rows.append([kernel["cgroup"], *values, verdict])
    print()
    print_table(("limits of", *keys, ""), rows)

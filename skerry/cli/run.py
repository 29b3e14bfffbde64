from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from typing import Any

import click
import msgspec

from scheduler import jobfile
from scheduler.jobspec import DEFAULT_MIN_READY_S, JobSpec
from scheduler.model import JOB_FILE_BYTES_MAX
from skerry.cli.common import POLL_S, Target, call, format_exit, print_json, progress, target_options
from skerry.client import Client, new_request_id
from skerry.errors import JobFailed, NotComplete, NotPlaced, UsageError

ENDED_STATES = {"complete", "failed"}
FINAL_STATES = ENDED_STATES | {"stopped", "scheduled"}
STDIN = Path("-")
STALL_NOTICE_S = 2.0
"""How long a job must make no progress before ``--wait`` prints the reason."""


@click.command("run")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--request-id", help="Idempotency key: retrying with the same ID submits the job only once.")
@click.option("--wait/--no-wait", "wait", default=False, help="Wait until a service is ready or a batch is complete.")
@click.option(
    "--wait-timeout",
    "wait_s",
    type=click.FloatRange(0, 86_400),
    default=60.0,
    show_default=True,
    help="Seconds to wait.",
)
@target_options
def run_job(target: Target, file: Path, request_id: str | None, wait: bool, wait_s: float) -> int:
    """Submit the job in FILE (TOML, YAML or JSON); use - for standard input.

    A service is ready when all its allocations have been running for minReadySeconds (default 5).

    Exit codes: 0 success; 1 rejected, or with --wait the job failed, is crash-looping or was stopped; 3 accepted, but
    not ready or complete in time; 4 no leader; 6 unknown outcome: retry with the same --request-id.
    """
    spec = read_job_file(file)
    request = request_id or new_request_id()
    body: dict[str, Any] = msgspec.to_builtins(spec)
    response = call(target, lambda client: submit_and_wait(client, body, request, wait, wait_s))
    response["request_id"] = request
    if target.output == "json":
        print_json(response)
    else:
        print(
            f"job {response['job']} version {response['version']} committed at index {response['index']}: {response['state']}"
        )
    return 0


async def submit_and_wait(
    client: Client, body: dict[str, Any], request_id: str, wait: bool, wait_s: float,
    expected_version: int | None = None,
) -> dict[str, Any]:  # fmt: skip
    """Submit a job and, with `wait`, poll until it is ready or complete.

    Raises:
        NotPlaced, NotComplete: The wait timed out.
        JobFailed: The job failed, is crash-looping, was stopped, or its new revision stalled and was rolled back.
    """
    response = await client.submit(body, request_id=request_id, expected_version=expected_version)
    if response.get("outcome") == "unchanged" and response["state"] in ENDED_STATES:
        progress(
            f"job {response['job']} has ended and is unchanged: to run it again, `skerry stop {response['job']}` first"
        )
    if not wait:
        return response
    progress(f"job {response['job']} accepted at index {response['index']}; waiting for it")
    last, since, reason_printed = "", time.monotonic(), False
    try:
        async with asyncio.timeout(wait_s):
            while True:
                current = await client.job(response["job"])
                response["state"] = current["state"]
                if current["state"] == "quarantined" or current["rollout"] is None:
                    raise JobFailed(
                        current["reason"], hint="this is a bug in Skerry; a replica's log has the traceback"
                    )
                if (line := _format_progress(current)) != last:
                    progress(f"  {line}")
                    last, since, reason_printed = line, time.monotonic(), False
                elif current.get("reason") and not reason_printed and time.monotonic() - since > STALL_NOTICE_S:
                    progress(f"  {current['reason']}")
                    reason_printed = True
                if _wait_is_over(current, body, unchanged_s=time.monotonic() - since):
                    break
                await asyncio.sleep(POLL_S)
    except asyncio.CancelledError:
        progress(f"job {response['job']} keeps running; stop it with `skerry stop {response['job']}`")
        raise
    except TimeoutError:
        explained = await client.explain(response["job"])
        error_type = NotComplete if body["kind"] == "batch" and response["state"] == "running" else NotPlaced
        raise error_type(
            f"job {response['job']} was accepted at index {response['index']}, but after {wait_s:g} s it is {last}",
            hint=f"{explained.get('reason')}; see `skerry explain {response['job']}`",
            job=response["job"],
            index=response["index"],
        ) from None
    if response["state"] in ("failed", "crash-looping"):
        exits = sorted({last_exit(a) for a in current["allocations"] if a["state"] == "failed" or a["waiting"]} - {"-"})
        what = "failed" if response["state"] == "failed" else "is crash-looping"
        raise JobFailed(
            f"job {response['job']} {what}: {', '.join(exits)}", hint=f"see `skerry logs {response['job']}`"
        )
    if response["state"] == "stopped":
        raise JobFailed(f"job {response['job']} was stopped meanwhile", hint=f"see `skerry job show {response['job']}`")
    if current["version"] != response["version"]:
        revisions = (await client.history(response["job"]))["revisions"]
        if response["version"] in [revision["rolled_back_from"] for revision in revisions]:
            raise JobFailed(
                f"version {response['version']} of job {response['job']} stalled and was rolled back",
                hint=f"see `skerry job history {response['job']}`",
            )
    return response


def _wait_is_over(current: dict[str, Any], body: dict[str, Any], *, unchanged_s: float) -> bool:
    if current["state"] in FINAL_STATES:
        return True
    if body["kind"] != "service":
        return False
    rollout, strategy = current["rollout"], body.get("strategy") or {}
    if current["state"] == "crash-looping":
        return not (strategy.get("auto_rollback") and rollout["phase"] in ("rolling", "stalled"))
    if strategy.get("type") == "Recreate":  # has no rollout, so the server does not time readiness
        ready_s = body.get("minReadySeconds")
        if unchanged_s < (DEFAULT_MIN_READY_S if ready_s is None else ready_s):
            return False
    return bool(rollout["phase"] in ("done", "canary") and rollout["ready"] >= current["replicas"])


def last_exit(allocation: dict[str, Any]) -> str:
    """Describe the allocation's most recent exit, even if it has been restarted since."""
    attempts = (allocation, *allocation.get("previous", ()))
    return format_exit(next((attempt["exit"] for attempt in attempts if attempt.get("exit")), None))


def _format_progress(current: dict[str, Any]) -> str:
    counts: dict[str, int] = {}
    for allocation in current["allocations"]:
        counts[allocation["state"]] = counts.get(allocation["state"], 0) + 1
    parts = [f"{n} {state}" for state, n in sorted(counts.items())]
    rollout = current["rollout"]
    if rollout["phase"] == "done" and rollout["ready"] < counts.get("running", 0):
        parts.append(f"{rollout['ready']} ready")
    suffix = "" if rollout["phase"] == "done" else f"; {format_rollout(current)}"
    return f"{current['state']} ({', '.join(parts) or 'nothing placed yet'}){suffix}"


def format_rollout(current: dict[str, Any]) -> str:
    """Describe the progress of a rollout."""
    rollout, wanted = current["rollout"], current["replicas"]
    summary = f"revision {rollout['revision']} {rollout['phase']}: {rollout['updated']} of {wanted} replaced"
    if rollout["phase"] == "canary":
        return f"{summary}; next, run `skerry job promote {current['job']}` or `skerry job rollback {current['job']}`"
    return f"{summary}, {rollout['ready']} ready"


def read_job_file(file: Path) -> JobSpec:
    """Read and validate a job file; ``-`` is standard input.

    Raises:
        UsageError: The file cannot be read.
        JobFileError: The content is invalid.
    """
    if file == STDIN:
        return _parse_and_validate(sys.stdin.buffer.read(JOB_FILE_BYTES_MAX + 1))
    try:
        with file.open("rb") as stream:
            data = stream.read(JOB_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}", hint="pass the path of a job file") from None
    return _parse_and_validate(data, name=file.name)


def _parse_and_validate(data: bytes, **options: str) -> JobSpec:
    spec = jobfile.parse_job(data, **options)
    jobfile.resolve(spec)  # report bad units and contradictions before contacting the cluster
    return spec


@click.command("stop")
@click.argument("job")
@click.option("--request-id", help="Idempotency key: retrying with the same ID stops the job only once.")
@target_options
def stop_job(target: Target, job: str, request_id: str | None) -> int:
    """Stop every allocation of JOB (name, or namespace/name)."""
    response = call(target, lambda client: client.stop(job, request_id=request_id))
    if target.output == "json":
        print_json(response)
    else:
        print(f"job {response['job']}: stop committed at index {response['index']}")
    return 0

from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from typing import Any

import click
import msgspec

from scheduler import jobfile
from scheduler.jobspec import READY_S, JobSpec
from scheduler.model import JOB_FILE_BYTES_MAX
from skerry.cli.common import POLL_S, Target, call, exit_words, print_json, progress, target_options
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
    answer = call(target, lambda client: submit_and_wait(client, body, request, wait, wait_s))
    answer["request_id"] = request
    if target.output == "json":
        print_json(answer)
    else:
        print(
            f"job {answer['job']} version {answer['version']} committed at index {answer['index']}: {answer['state']}"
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
    answer = await client.submit(body, request_id=request_id, expected_version=expected_version)
    if answer.get("outcome") == "unchanged" and answer["state"] in ENDED_STATES:
        progress(
            f"job {answer['job']} has ended and is unchanged: to run it again, `skerry stop {answer['job']}` first"
        )
    if not wait:
        return answer
    progress(f"job {answer['job']} accepted at index {answer['index']}; waiting for it")
    last, since, told = "", time.monotonic(), False
    try:
        async with asyncio.timeout(wait_s):
            while True:
                shown = await client.job(answer["job"])
                answer["state"] = shown["state"]
                if shown["state"] == "quarantined" or shown["rollout"] is None:
                    raise JobFailed(shown["reason"], hint="this is a bug in Skerry; a replica's log has the traceback")
                if (line := _tally(shown)) != last:
                    progress(f"  {line}")
                    last, since, told = line, time.monotonic(), False
                elif shown.get("reason") and not told and time.monotonic() - since > STALL_NOTICE_S:
                    progress(f"  {shown['reason']}")
                    told = True
                if _wait_is_over(shown, body, unchanged_s=time.monotonic() - since):
                    break
                await asyncio.sleep(POLL_S)
    except asyncio.CancelledError:
        progress(f"job {answer['job']} keeps running; stop it with `skerry stop {answer['job']}`")
        raise
    except TimeoutError:
        explained = await client.explain(answer["job"])
        late = NotComplete if body["kind"] == "batch" and answer["state"] == "running" else NotPlaced
        raise late(
            f"job {answer['job']} was accepted at index {answer['index']}, but after {wait_s:g} s it is {last}",
            hint=f"{explained.get('reason')}; see `skerry explain {answer['job']}`",
            job=answer["job"],
            index=answer["index"],
        ) from None
    if answer["state"] in ("failed", "crash-looping"):
        ends = sorted({last_exit(a) for a in shown["allocations"] if a["state"] == "failed" or a["waiting"]} - {"-"})
        what = "failed" if answer["state"] == "failed" else "is crash-looping"
        raise JobFailed(f"job {answer['job']} {what}: {', '.join(ends)}", hint=f"see `skerry logs {answer['job']}`")
    if answer["state"] == "stopped":
        raise JobFailed(f"job {answer['job']} was stopped meanwhile", hint=f"see `skerry job show {answer['job']}`")
    if shown["version"] != answer["version"]:
        revisions = (await client.history(answer["job"]))["revisions"]
        if answer["version"] in [revision["rolled_back_from"] for revision in revisions]:
            raise JobFailed(
                f"version {answer['version']} of job {answer['job']} stalled and was rolled back",
                hint=f"see `skerry job history {answer['job']}`",
            )
    return answer


def _wait_is_over(shown: dict[str, Any], body: dict[str, Any], *, unchanged_s: float) -> bool:
    if shown["state"] in FINAL_STATES:
        return True
    if body["kind"] != "service":
        return False
    rollout, strategy = shown["rollout"], body.get("strategy") or {}
    if shown["state"] == "crash-looping":
        return not (strategy.get("auto_rollback") and rollout["phase"] in ("rolling", "stalled"))
    if strategy.get("type") == "Recreate":  # has no rollout, so the server does not time readiness
        ready_s = body.get("minReadySeconds")
        if unchanged_s < (READY_S if ready_s is None else ready_s):
            return False
    return bool(rollout["phase"] in ("done", "canary") and rollout["ready"] >= shown["replicas"])


def last_exit(allocation: dict[str, Any]) -> str:
    """Describe the allocation's most recent exit, even if it has been restarted since."""
    attempts = (allocation, *allocation.get("previous", ()))
    return exit_words(next((attempt["exit"] for attempt in attempts if attempt.get("exit")), None))


def _tally(shown: dict[str, Any]) -> str:
    counts: dict[str, int] = {}
    for allocation in shown["allocations"]:
        counts[allocation["state"]] = counts.get(allocation["state"], 0) + 1
    parts = [f"{n} {state}" for state, n in sorted(counts.items())]
    rollout = shown["rollout"]
    if rollout["phase"] == "done" and rollout["ready"] < counts.get("running", 0):
        parts.append(f"{rollout['ready']} ready")
    rolls = "" if rollout["phase"] == "done" else f"; {rollout_words(shown)}"
    return f"{shown['state']} ({', '.join(parts) or 'nothing placed yet'}){rolls}"


def rollout_words(shown: dict[str, Any]) -> str:
    """Describe the progress of a rollout."""
    rollout, wanted = shown["rollout"], shown["replicas"]
    told = f"revision {rollout['revision']} {rollout['phase']}: {rollout['updated']} of {wanted} replaced"
    if rollout["phase"] == "canary":
        return f"{told}; next, run `skerry job promote {shown['job']}` or `skerry job rollback {shown['job']}`"
    return f"{told}, {rollout['ready']} ready"


def read_job_file(file: Path) -> JobSpec:
    """Read and validate a job file; ``-`` is standard input.

    Raises:
        UsageError: The file cannot be read.
        JobFileError: The content is invalid.
    """
    if file == STDIN:
        return _checked(sys.stdin.buffer.read(JOB_FILE_BYTES_MAX + 1))
    try:
        with file.open("rb") as stream:
            data = stream.read(JOB_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}", hint="pass the path of a job file") from None
    return _checked(data, name=file.name)


def _checked(data: bytes, **options: str) -> JobSpec:
    spec = jobfile.parse_job(data, **options)
    jobfile.resolve(spec)  # report bad units and contradictions before contacting the cluster
    return spec


@click.command("stop")
@click.argument("job")
@click.option("--request-id", help="Idempotency key: retrying with the same ID stops the job only once.")
@target_options
def stop_job(target: Target, job: str, request_id: str | None) -> int:
    """Stop every allocation of JOB (name, or namespace/name)."""
    answer = call(target, lambda client: client.stop(job, request_id=request_id))
    if target.output == "json":
        print_json(answer)
    else:
        print(f"job {answer['job']}: stop committed at index {answer['index']}")
    return 0

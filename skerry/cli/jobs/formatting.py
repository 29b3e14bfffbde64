"""Text that several job commands print."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from scheduler.model.features.autoscaling import Decision
from scheduler.model.responses.jobs import (
    JobDetail,
    JobWriteResponse,
    RolloutStatus,
)
from skerry.cli.output import (
    echo,
    escape_controls,
    progress,
)

EPOCH = datetime.fromtimestamp(0, UTC)
MICROSECOND = timedelta(microseconds=1)
PROVISIONAL_WRITE = (
    "the replica that accepted this has no quorum. It merges the change when the quorum returns, and a concurrent "
    "change may win; `skerry job history {job}` will show the decision"
)


def format_acceptance(response: JobWriteResponse, verb: str = "committed") -> str:
    """Say how a write was accepted. A provisional write has no log index."""
    return "accepted provisionally" if response.provisional else f"{verb} at index {response.index}"


def format_waiting(current: JobDetail) -> list[str]:
    """Describe what each placed allocation is waiting for."""
    return [escape_controls(f"{name}: {text}") for name, text in sorted((current.progress or {}).items())]


def format_rollout(current: JobDetail, rollout: RolloutStatus) -> str:
    """Describe a rollout's progress, and the next step if its canaries await promotion."""
    summary = f"revision {rollout.revision} {rollout.phase}: {rollout.updated} of {current.replicas} replaced"
    if rollout.phase == "canary":
        return f"{summary}; next, run `skerry job promote {current.job}` or `skerry job rollback {current.job}`"
    return f"{summary}, {rollout.ready} ready"


def format_timestamp(time_us: int) -> str:
    """Format a commit timestamp to the microsecond, so that ``job show --at`` can read it back."""
    return f"{EPOCH + time_us * MICROSECOND:%Y-%m-%dT%H:%M:%S.%fZ}"


def format_utc_time(time_ms: int) -> str:
    """Format a Unix time in UTC, to the second."""
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")


def print_warnings(response: JobWriteResponse) -> None:
    """Print the cluster's warnings about a write, and what it means if the write is provisional."""
    for warning in response.warnings:
        progress(f"warning: {warning}")
    if response.provisional:
        progress(f"provisional: {PROVISIONAL_WRITE.format(job=response.job)}")


def print_decisions(decisions: Sequence[Decision]) -> None:
    """Print the autoscaler's decisions, if there are any."""
    if decisions:
        echo("\nscaling decisions, newest first:")
    for decision in decisions:
        echo(f"{format_utc_time(decision.time_ms)}  {decision.before} → {decision.after}: {decision.reason}")

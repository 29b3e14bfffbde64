"""Mutations of commit timestamps, reads at a timestamp and atomic submissions."""

from __future__ import annotations

from collections.abc import Mapping

from chaos.simulation.mutations.registry import mutation
from scheduler.model.commands import SubmitJob
from scheduler.replication.timestamps import CommitClock, SafeTime
from scheduler.state.apply.jobs.atomic import first_rejection
from scheduler.state.results import JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.history import JobHistory


@mutation(
    "no-commit-wait",
    replaces="scheduler.replication.timestamps:CommitClock.wait_past",
    checker="external-consistency",
    lesson="a write that is acknowledged before its timestamp has passed is missed by a read at the current time",
)
async def skip_wait(self: CommitClock, timestamp_us: int) -> None:
    """Acknowledge a write as soon as it is committed."""


@mutation(
    "timestamp-from-clock",
    replaces="scheduler.state.tables.history:JobHistory.advance",
    checker="timestamps-increase",
    lesson="clocks stand still, step back and differ between leaders, so they alone do not order the log",
)
def trust_stamp(self: JobHistory, stamp_us: int) -> None:
    """Use the leader's stamp even if it is not above the previous timestamp."""
    self.now_us = stamp_us


@mutation(
    "read-ahead-of-log",
    replaces="scheduler.replication.timestamps:SafeTime.reach",
    checker="repeatable-reads",
    lesson="until the log has reached a timestamp, a later write can still get one below it",
)
async def barrier_only(self: SafeTime, at_us: int, *, timeout_s: float) -> None:
    """Read at a timestamp that the log has not reached."""
    await self._proposer.barrier(timeout_s=timeout_s)


@mutation(
    "partial-submission",
    replaces="scheduler.state.apply.jobs.atomic:first_rejection",
    checker="atomic-submission",
    lesson="if one job of an atomic submission is rejected, the others must not change either",
)
def drop_rejected(store: StateStore, index: int, submissions: Mapping[str, SubmitJob]) -> JobResult | None:
    """Leave out the jobs that are rejected, and submit the others."""
    assert isinstance(submissions, dict)
    while (rejection := first_rejection(store, index, submissions)) and rejection.job and len(submissions) > 1:
        del submissions[rejection.job]
    return rejection

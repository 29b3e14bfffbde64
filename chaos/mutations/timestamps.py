"""Mutations of commit timestamps, reads at a timestamp and atomic submissions."""

from __future__ import annotations

from collections.abc import Mapping

from scheduler.model.commands import SubmitJob
from scheduler.replication.timestamps import CommitClock, SafeTime
from scheduler.state.apply.jobs.atomic import first_rejection
from scheduler.state.results import JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.history import JobHistory


async def skip_wait(self: CommitClock, timestamp_us: int) -> None:
    """`no-commit-wait`: acknowledge a write as soon as it is committed."""


def trust_stamp(self: JobHistory, stamp_us: int) -> None:
    """`timestamp-from-clock`: use the leader's stamp even if it is not above the previous timestamp."""
    self.now_us = stamp_us


async def barrier_only(self: SafeTime, at_us: int, *, timeout_s: float) -> None:
    """`read-ahead-of-log`: read at a timestamp that the log has not reached."""
    await self._proposer.barrier(timeout_s=timeout_s)


def drop_rejected(store: StateStore, index: int, submissions: Mapping[str, SubmitJob]) -> JobResult | None:
    """`partial-submission`: leave out the jobs that are rejected, and submit the others."""
    assert isinstance(submissions, dict)
    while (rejection := first_rejection(store, index, submissions)) and rejection.job and len(submissions) > 1:
        del submissions[rejection.job]
    return rejection

"""Timers, tokens and timestamps when the cluster's clock is wrong for a while."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.features.deadlines.table import DeadlineTable
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.commands import ApiToken, JoinToken
from scheduler.model.types import CronSchedule, Taint, TaintEffect, Toleration, UpdatePolicy
from scheduler.state.apply.clock_steps import STEP_MS, plausible_hlc
from scheduler.state.apply.jobs.deployment import step_of
from scheduler.state.apply.jobs.gc import gc_due
from scheduler.state.apply.nodes.attributes import eviction_due
from scheduler.state.apply.placement.reservation import reservation_due
from tests.support.scheduler.scheduler_world import BAD, SchedulerWorld, job

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
NOW = 1_800_000_000_000
AHEAD = pytest.mark.parametrize("error_ms", [HOUR + 3 * HOUR, 3000 * DAY])
WRONG = pytest.mark.parametrize("error_ms", [20 * DAY, 3000 * DAY, -20 * DAY, -20_000 * DAY])


class StampedWorld(SchedulerWorld):
    """A world whose entries have the leader's stamp."""

    def __init__(self) -> None:
        super().__init__()
        self.now_ms = NOW
        self.register("a1")
        self.store = self.state.store

    def apply(self, command: commands.Command) -> Any:
        return self.state.apply(self.state.index + 1, 1, commands.encode(command, stamp_us=1000 * self.now_ms))

    def set_clock(self, by_ms: int) -> None:
        self.now_ms += by_ms
        self.apply(commands.AdvanceTime())
        restored = FSM()
        restored.restore(self.state.index, 1, self.state.freeze().chunks())
        assert restored.digest() == self.state.digest()
        assert restored.store.jobs.queue.next_due_ms() == self.store.jobs.queue.next_due_ms()

    def start(self, name: str, **fields: Any) -> None:
        assert self.submit(job(name, **fields)).ok
        self.schedule()
        self.runs(f"default/{name}.0")

    def create_tokens(self, digest: str) -> None:
        expires_ms = self.now_ms + HOUR
        token = ApiToken(digest=digest, name=digest, scope="read", expires_ms=expires_ms)
        self.apply(commands.CreateApiToken(token, self.now_ms))
        self.apply(commands.CreateJoinToken(JoinToken(digest, "node", "", (), 1, expires_ms), self.now_ms))

    def expiry(self, digest: str) -> set[int]:
        table = self.store.identities
        return {table.api_tokens.get(digest).expires_ms, table.tokens.get(digest).expires_ms}


@AHEAD
def test_backoff_from_a_fast_clock_ends_on_time(error_ms: int) -> None:
    world = StampedWorld()
    world.set_clock(error_ms)
    world.start("web")
    world.ends("default/web.0", BAD)
    left_ms = world.store.jobs.queue.next_due_ms() - world.now_ms
    world.set_clock(-error_ms)
    assert world.store.jobs.queue.next_due_ms() == NOW + left_ms


@AHEAD
def test_outage_that_began_under_a_fast_clock_is_reported(error_ms: int) -> None:
    world = StampedWorld()
    world.set_clock(error_ms)
    world.submit(job())
    world.set_clock(-error_ms)
    _, since_ms = world.store.readiness.unready(NOW + MINUTE)
    assert since_ms.tolist() == [NOW]


@WRONG
@pytest.mark.parametrize("started_while_wrong", [False, True])
def test_nothing_expires_early_or_late(error_ms: int, started_while_wrong: bool) -> None:
    world = StampedWorld()
    world.set_clock(error_ms * started_while_wrong)
    world.start("done", kind="batch")
    world.ends("default/done.0")
    fields = {
        "tolerations": (Toleration("t", "Exists", effect="NoExecute", seconds=600),),
        "update": UpdatePolicy(unavailable_max=1, deadline_ms=10 * MINUTE),
    }
    world.start("web", **fields)
    world.submit(job("web", env={"V": "2"}, **fields))
    world.runs("default/web.0")
    world.start("stays", **fields)
    world.apply(commands.SetNodeTaints("a1", (Taint("t", "", TaintEffect.NO_EXECUTE),), (), world.now_ms))
    for by_ms in (-error_ms,) if started_while_wrong else (error_ms, -error_ms):
        world.set_clock(by_ms)
        now_ms, store = world.now_ms, world.store
        assert gc_due(store, now_ms + HOUR) is None
        assert gc_due(store, now_ms + HOUR + 1) is not None
        assert eviction_due(store, now_ms, [0]) == (None, now_ms + 10 * MINUTE)
        assert step_of(store, store.jobs.by_id["default/web"], now_ms).due_ms == now_ms + 10 * MINUTE


@WRONG
def test_tokens_and_revocations_survive(error_ms: int) -> None:
    world = StampedWorld()
    world.create_tokens("before")
    world.apply(commands.RevokeIdentity("node", "gone", NOW))
    world.set_clock(error_ms)
    world.create_tokens("during")
    world.set_clock(-error_ms)
    assert world.expiry("before") == {NOW + HOUR}
    assert world.expiry("during") == {NOW + HOUR + min(0, error_ms)}
    assert world.store.identities.is_revoked("node", "gone", NOW - 1)


def test_outage_does_not_extend_a_token() -> None:
    world = StampedWorld()
    world.create_tokens("t")
    world.set_clock(DAY)
    assert world.expiry("t") == {NOW + HOUR}


def test_certificate_enrolled_in_the_future_can_be_revoked() -> None:
    table = StampedWorld().store.identities
    table.revoke("node", "a1", NOW)
    assert table.is_revoked("node", "a1", NOW + DAY, latest_ms=lambda: NOW + STEP_MS)
    assert not table.is_revoked("node", "a1", NOW + 1, latest_ms=lambda: NOW + STEP_MS)


@AHEAD
def test_deadline_is_booked_again_at_the_right_time(error_ms: int) -> None:
    world = StampedWorld()
    world.set_clock(error_ms)
    assert world.submit(job("report", kind="batch", estimate_ms=MINUTE, deadline_after_ms=HOUR)).ok
    world.set_clock(-error_ms)
    world.apply(reservation_due(world.store, NOW))
    record = world.store.jobs.by_id["default/report"]
    table = world.store.feature(DeadlineTable)
    booking = table.bookings[record.number]
    assert (table.deadline_ms(record), booking.state) == (NOW + HOUR, "on-track")
    assert booking.finish_ms < NOW + HOUR


@AHEAD
def test_scheduled_time_that_ran_early_runs_again(error_ms: int) -> None:
    world = StampedWorld()
    world.submit(job("cron", kind="batch", cron=CronSchedule("* * * * *")))
    world.set_clock(error_ms)
    world.apply(commands.StartRuns((commands.Run("default/cron", 1, world.now_ms),), world.now_ms))
    runs = world.store.jobs.by_id["default/cron"].runs
    assert runs.recent_ms
    world.set_clock(-error_ms)
    runs = world.store.jobs.by_id["default/cron"].runs
    assert (runs.due_ms, runs.recent_ms) == (NOW, ())


@pytest.mark.parametrize(("error_ms", "restarts"), [(STEP_MS - 1, False), (DAY, True)])
def test_timestamps_restart_only_after_a_large_step_back(error_ms: int, restarts: bool) -> None:
    world = StampedWorld()
    world.set_clock(error_ms)
    world.submit(job())
    wrong = world.submit(job(replicas=2), request="again")
    world.set_clock(-error_ms)
    assert (world.submit(job("next")).timestamp_us < wrong.timestamp_us) == restarts
    if restarts:
        assert world.store.jobs.version_at("default/web", 1000 * NOW).version == 2
        assert world.submit(job(replicas=2), request="again").timestamp_us < 1000 * NOW


@WRONG
def test_time_of_a_proposer_with_a_wrong_clock_is_replaced(error_ms: int) -> None:
    world = StampedWorld()
    world.apply(commands.SubmitJob(job(), "r", -1, NOW + error_ms))
    assert world.store.jobs.by_id["default/web"].status.time_ms == NOW


def test_provisional_edit_from_the_future_counts_as_made_now() -> None:
    assert plausible_hlc((NOW + DAY) << 16, NOW) == NOW << 16
    assert plausible_hlc((NOW + MINUTE) << 16, NOW) == (NOW + MINUTE) << 16

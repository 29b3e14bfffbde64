"""Periodic jobs: cron evaluation, runs and clock changes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from structlog import get_logger

from scheduler.controllers import periodic
from scheduler.controllers.periodic import JOBS_PER_BATCH, PeriodicController, next_run_ms
from scheduler.errors import JobFileError
from scheduler.explain.dry_run import dry_run
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.jobspec import cron
from scheduler.jobspec.cron import last_ms, next_ms
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import Run, SetNamespace, StartRuns, SubmitJob, decode
from scheduler.model.networking.catalog import JobEntry
from scheduler.model.types import CONCURRENT_RUNS_MAX, JOB_LABEL, CronSchedule
from tests.support.api_calls import as_json
from tests.support.budget import SOAK
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.state_views import whole
from tests.support.virtual_loop import VirtualLoop

NIGHTLY = {"name": "nightly", "kind": "batch", "command": ["/bin/true"], "schedule": "30 2 * * *"}
MINUTELY = CronSchedule("* * * * *")
OVERLAPPING = CronSchedule("* * * * *", "UTC", "Allow")
MINUTE_MS = 60_000
DAY_MS = 86_400_000


def at(text: str) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() * 1000)


@pytest.mark.parametrize(
    ("schedule", "zone", "after", "comes"),
    [
        ("30 2 * * *", "UTC", "2026-03-01T02:30", "2026-03-02T02:30"),
        ("30 2 * * *", "Europe/Zurich", "2026-01-10T00:00", "2026-01-10T01:30"),
        ("30 2 * * *", "Europe/Zurich", "2026-03-28T12:00", "2026-03-29T01:00"),  # 2:30 is skipped: run at 3:00
        ("30 2 * * *", "Europe/Zurich", "2026-10-25T00:30", "2026-10-26T01:30"),  # 2:30 comes twice: run once
        ("*/20 * * * * *", "UTC", "2026-03-01T00:00:01", "2026-03-01T00:00:20"),
        ("0 0 29 2 *", "UTC", "2026-03-01T00:00", "2028-02-29T00:00"),
    ],
)
def test_next_run_time(schedule: str, zone: str, after: str, comes: str) -> None:
    timetable = CronSchedule(schedule, zone)
    assert next_ms(timetable, at(after)) == at(comes)
    assert last_ms(timetable, at(comes)) == at(comes)
    assert last_ms(timetable, at(comes) + 999) == at(comes)


@pytest.mark.parametrize(
    ("changes", "field", "why"),
    [
        ({"schedule": "61 * * * *"}, "schedule", "bad minute"),
        ({"schedule": "* * *"}, "schedule", "wrong number of fields"),
        ({"schedule": "0 0 30 2 *"}, "schedule", "bad day-of-month"),
        ({"kind": "service"}, "schedule", "runs all the time"),
        ({"timeZone": "Europe/Atlantis"}, "timeZone", "not a known"),
        ({"timeZone": "../../etc/passwd"}, "timeZone", "not a known"),
        ({"schedule": None, "timeZone": "UTC"}, "timeZone", "requires a schedule"),
        ({"concurrencyPolicy": "Queue"}, "concurrencyPolicy", "invalid enum value"),
        ({"concurrencyPolicy": "Allow", "name": "n" * 57}, "name", "too long"),
        ({"schedule": None, "suspend": True}, "suspend", "requires a schedule"),
    ],
)
def test_invalid_schedule_is_rejected(changes: dict[str, Any], field: str, why: str) -> None:
    with pytest.raises(JobFileError) as refused:
        resolve_object({**NIGHTLY, **changes})
    assert refused.value.details["field"] == field
    assert why in refused.value.message
    assert refused.value.hint


def test_zone_inside_the_schedule_hints_at_the_time_zone_field() -> None:
    with pytest.raises(JobFileError) as refused:
        resolve_object({**NIGHTLY, "schedule": "CRON_TZ=UTC 30 2 * * *"})
    assert refused.value.hint == "name the zone in timeZone"


class Clocked(SchedulerWorld):
    """A world whose clock advances a minute at a time."""

    def minute(self) -> list[str]:
        """Advance one minute, request the scheduled run, and return the phases of the resulting events."""
        self.now_ms += MINUTE_MS
        version = self.state.job_version("default/web")
        result = self.apply(StartRuns((Run("default/web", version, self.now_ms),), self.now_ms))
        return [fields["phase"] for kind, fields in result.changes if kind == "roll"]

    def start_due_runs(self) -> list[int]:
        """Start the due runs as a new leader would, and return their scheduled times."""
        due: list[int] = []

        async def propose(data: bytes, *, timeout_s: float) -> None:
            command = decode(data)
            assert isinstance(command, StartRuns)
            due.extend(run.due_ms for run in command.runs)
            self.apply(command)

        async def look() -> None:
            consensus: Any = SimpleNamespace(propose=propose)
            keeper = PeriodicController(
                consensus=consensus, state=self.state, wall_ms=lambda: self.now_ms, log=get_logger()
            )
            with suppress(TimeoutError):
                await asyncio.wait_for(keeper.run(), 0.02)

        asyncio.run(look())
        return due

    def word(self) -> str | None:
        return self.state.job_state("default/web")


def clocked(**changes: Any) -> Clocked:
    world = Clocked("a1", "a2")
    world.submit(job(kind="batch", cron=changes.pop("cron", MINUTELY), **changes))
    return world


def test_job_runs_at_each_scheduled_time() -> None:
    world = clocked(replicas=2)
    assert world.word() == "scheduled"
    assert not world.schedule().placed
    for number in (1, 2, 3):
        assert world.minute() == ["run"]
        placed = world.schedule().placed
        assert [attempt for _, attempt, _ in placed] == [number, number]
        for allocation, _, _ in placed:
            world.runs(allocation)
            world.ends(allocation, OK)
        assert world.word() == "scheduled"
        assert not world.schedule().placed


def test_idle_periodic_job_shows_its_next_run() -> None:
    world = clocked()
    world.now_ms = at("2026-03-01T02:30:01")
    found = explain(world.state, "default/web", world.now_ms)
    assert found is not None
    assert found.reason.startswith("waiting for its next run, * * * * * (UTC); 0 of 1 allocations run")
    told = dry_run(
        world.state, world.state.freeze(), SubmitJob(job(kind="batch", cron=MINUTELY), "plan", -1, world.now_ms)
    )
    assert told.next_run_ms == at("2026-03-01T02:31")


@pytest.mark.parametrize("name", ["web", "new"])
def test_dry_run_places_one_run_of_an_existing_or_new_job(name: str) -> None:
    world = clocked()
    world.now_ms += 1_000
    told = dry_run(
        world.state, world.state.freeze(), SubmitJob(job(name, kind="batch", cron=MINUTELY), "plan", -1, world.now_ms)
    )
    assert [placement.allocation for placement in told.places] == [f"default/{name}.0"]


def test_forbid_skips_a_run_while_the_previous_is_active() -> None:
    world = clocked()
    world.minute()
    assert world.minute() == ["run-left-out"], "the last one waits for its place"
    world.schedule()
    world.runs("default/web.0")
    assert world.minute() == ["run-left-out"]
    assert not world.schedule().placed
    world.ends("default/web.0", OK)
    assert world.word() == "scheduled"
    assert world.minute() == ["run"]


def test_replace_stops_the_previous_run_first() -> None:
    world = clocked(cron=CronSchedule("* * * * *", "UTC", "Replace"))
    world.minute()
    world.schedule()
    world.runs("default/web.0")
    assert world.minute() == ["run"]
    assert not world.schedule().placed
    world.ends("default/web.0", BAD)
    assert len(world.schedule().placed) == 1


def overlapping(runs: int, **changes: Any) -> Clocked:
    world = clocked(cron=OVERLAPPING, **changes)
    for _ in range(runs):
        world.minute()
        for allocation, _, _ in world.schedule().placed:
            world.runs(allocation)
    return world


def test_allow_starts_a_run_beside_the_active_one() -> None:
    world = overlapping(2, backoff_limit=0)
    assert world.state_of("default/web.0") == world.state_of("default/web-run-2.0") == "running"
    assert job_detail(world.state, "default/web").overlapping_runs == ("default/web-run-2",)
    world.ends("default/web.0", OK)
    assert world.word() == "running"
    assert world.minute() == ["run"], "the job itself is free again"
    world.ends("default/web-run-2.0", BAD)
    assert world.state.job_state("default/web-run-2") == "failed"
    assert world.minute() == ["run-overlaps"]
    assert sorted(allocation for allocation, _, _ in world.schedule().placed) == [
        "default/web-run-2.0",
        "default/web.0",
    ]
    frozen, copy = world.state.freeze(), FSM()
    copy.restore(frozen.index, frozen.term, frozen.chunks())
    assert whole(copy) == whole(world.state)


def test_run_beyond_the_limit_is_skipped_visibly() -> None:
    world = overlapping(CONCURRENT_RUNS_MAX)
    assert job_detail(world.state, "default/web").skipped_run_ms is None
    assert world.minute() == ["run-left-out"]
    shown = job_detail(world.state, "default/web")
    assert (shown.skipped_run_ms, len(world.state.store.jobs)) == (world.now_ms, CONCURRENT_RUNS_MAX)
    assert "limit of 10 concurrent runs" in shown.skipped_reason


def test_overlapping_runs_respect_quotas_and_shares() -> None:
    world = overlapping(1, cpu_millicores=100)
    assert not world.apply(SetNamespace("default", {"cpu": 100, "jobs": 2}, (), 0, world.now_ms)).code
    assert world.minute() == ["run-overlaps"]
    assert not world.schedule().placed
    assert world.minute() == ["run-left-out"]
    assert "jobs" in job_detail(world.state, "default/web").skipped_reason
    world.ends("default/web.0", OK)
    assert [allocation for allocation, _, _ in world.schedule().placed] == ["default/web-run-2.0"]


def test_stop_ends_all_runs_but_no_other_job_with_such_a_name() -> None:
    world = overlapping(1)
    world.submit(job("web-run-2"))
    assert world.minute() == ["run-overlaps"]
    assert world.submit(job("web-run-3", kind="batch")).code == "bad-job-change"
    world.stop()
    stopped = {record.name: record.stopped for record in world.state.store.jobs}
    assert stopped == {"web": True, "web-run-2": False, "web-run-3": True}


@pytest.mark.parametrize(("policy", "phase", "stops"), [("Forbid", "run-left-out", False), ("Replace", "run", True)])
def test_changed_policy_applies_to_overlapping_runs(policy: Any, phase: str, stops: bool) -> None:
    world = overlapping(2)
    world.ends("default/web.0", OK)
    world.submit(job(kind="batch", cron=CronSchedule("* * * * *", "UTC", policy)))
    assert world.minute() == [phase]
    assert world.state.store.jobs.by_id["default/web-run-2"].stopped == stops


def test_selectors_for_the_job_select_its_overlapping_runs() -> None:
    run = overlapping(2).state.store.jobs.by_id["default/web-run-2"]
    assert run.group.labels[JOB_LABEL] == JobEntry(run.id, run.spec.rules.labels).all_labels()[JOB_LABEL] == "web"


def test_suspended_job_keeps_its_runs_and_starts_one_missed_run_when_resumed() -> None:
    world = overlapping(2)
    world.submit(job(kind="batch", cron=CronSchedule("* * * * *", "UTC", "Allow", suspend=True)))
    assert world.minute() == world.minute() == world.start_due_runs() == []
    assert world.state_of("default/web.0") == world.state_of("default/web-run-2.0") == "running"
    world.submit(job(kind="batch", cron=OVERLAPPING))
    assert len(world.start_due_runs()) == 1


def test_suspending_lets_the_active_run_retry() -> None:
    world = overlapping(1, backoff_limit=3)
    world.submit(job(kind="batch", backoff_limit=3, cron=CronSchedule("* * * * *", "UTC", "Allow", suspend=True)))
    world.ends("default/web.0", BAD)
    world.now_ms += MINUTE_MS
    assert len(world.schedule().placed) == 1


def test_each_run_has_its_own_failures() -> None:
    world = clocked(backoff_limit=0)
    for _ in range(3):
        world.minute()
        assert len(world.schedule().placed) == 1
        world.runs("default/web.0")
        world.ends("default/web.0", BAD)
        assert not world.schedule().placed


def test_same_scheduled_time_starts_only_one_run() -> None:
    world = clocked()
    world.minute()
    repeated = StartRuns((Run("default/web", 1, world.now_ms),), world.now_ms)
    assert world.apply(repeated).changes == ()


def test_job_update_takes_effect_at_the_next_run() -> None:
    world = clocked()
    world.minute()
    world.schedule()
    world.runs("default/web.0")
    world.submit(job(kind="batch", cron=MINUTELY, replicas=2, env={"A": "2"}))
    assert world.state.desired_for("a1")[1] == world.state.desired_for("a2")[1] == ()
    assert job_detail(world.state, "default/web").last_run_ms == world.now_ms
    assert not world.schedule().placed
    world.ends("default/web.0", OK)
    assert not world.schedule().placed
    assert world.minute() == ["run"]
    assert len(world.schedule().placed) == 2


def test_schedule_change_is_a_revision_that_stops_nothing_and_can_be_rolled_back() -> None:
    world = clocked()
    world.minute()
    world.schedule()
    world.runs("default/web.0")
    world.submit(job(kind="batch", cron=CronSchedule("0 9 * * *")))
    assert world.state_of("default/web.0") == "running"
    newest, first = world.state.history("default/web") or ()
    assert as_json(newest.changes) == [{"field": "schedule", "before": "* * * * *", "after": "0 9 * * *"}]
    assert (newest.version, first.version) == (2, 1)
    before = world.state.revision("default/web", None)
    assert before == job(kind="batch", cron=MINUTELY)
    world.submit(job(kind="batch", cron=MINUTELY, command=("/bin/other",)))
    ((runs,), _) = world.state.desired_for(world.formatted("default/web.0").node)
    assert runs.workload.task.command == job().workload.task.command, "it ends as what it began as"
    world.stop()
    world.submit(job(kind="batch", cron=CronSchedule("0 9 * * *"), command=("/bin/other",)))
    assert [told.version for told in world.state.history("default/web") or ()] == [4, 3, 2, 1]


def test_job_still_waits_for_its_run_after_a_snapshot() -> None:
    world, copy = clocked(), FSM()
    frozen = world.state.freeze()
    copy.restore(frozen.index, frozen.term, frozen.chunks())
    assert copy.job_state("default/web") == "scheduled"
    assert make_plan(copy, world.now_ms).placements == ()


def test_changed_schedule_counts_from_its_submission() -> None:
    world = Clocked("a1")
    world.now_ms = at("2026-03-01T01:00")
    world.submit(job(kind="batch", cron=CronSchedule("0 9 * * *")))
    world.now_ms = at("2026-03-01T08:00")
    world.submit(job(kind="batch", cron=CronSchedule("0 7 * * *")))
    assert world.start_due_runs() == []
    world.now_ms = at("2026-03-02T07:00")
    assert world.start_due_runs() == [world.now_ms]


def test_only_the_last_missed_run_is_started() -> None:
    world = clocked()
    world.now_ms += 100 * MINUTE_MS
    last = world.now_ms - world.now_ms % MINUTE_MS
    assert world.start_due_runs() == [last]
    world.schedule()
    world.ends("default/web.0", OK)
    assert world.start_due_runs() == []


def test_schedule_is_removed_only_from_a_stopped_job() -> None:
    world = clocked()
    assert world.submit(job(kind="batch")).code == "bad-job-change"
    world.stop()
    world.submit(job(kind="batch"))
    assert len(world.schedule().placed) == 1


def test_stopped_service_can_become_a_periodic_job_while_it_exits() -> None:
    world = Clocked("a1")
    world.submit(job(kind="service"))
    world.schedule()
    world.runs("default/web.0")
    world.stop()
    world.submit(job(kind="batch", cron=MINUTELY))
    assert len(world.state.desired_for("a1")[1]) == 1
    world.ends("default/web.0", BAD)
    assert world.word() == "scheduled"
    assert world.minute() == ["run"]


@pytest.mark.parametrize("change", [{"priority": 1}, {"cpu_millicores": 100}])
def test_pending_run_uses_the_updated_job(change: dict[str, int]) -> None:
    world = clocked(replicas=2, cpu_millicores=10**6)
    world.minute()
    assert not world.schedule().placed
    world.submit(job(kind="batch", cron=MINUTELY, replicas=2, **({"cpu_millicores": 10**6} | change)))
    assert world.word() == "pending"
    assert len(world.schedule().placed) == (2 if "cpu_millicores" in change else 0)


@pytest.mark.parametrize("placed", [0, 1])
def test_pending_allocations_after_an_update_survive_a_snapshot(placed: int) -> None:
    world = clocked(replicas=2, ports=(80,))
    if placed:
        world.submit(job("other", ports=(80,)))
        world.schedule()
    world.minute()
    assert len(world.schedule().placed if placed else ()) == placed
    world.submit(job(kind="batch", cron=CronSchedule("*/5 * * * *"), replicas=2, ports=(80,), priority=1))
    frozen, copy = world.state.freeze(), FSM()
    copy.restore(frozen.index, frozen.term, frozen.chunks())
    waiting = [len(state.store.jobs.by_id["default/web"].pending) for state in (world.state, copy)]
    assert waiting == ([0, 0] if placed else [2, 2])


def test_a_scheduled_job_is_never_collected_and_outlives_a_snapshot() -> None:
    world = clocked()
    world.minute()
    world.schedule()
    world.runs("default/web.0")
    world.ends("default/web.0", OK)
    assert not world.state.store.jobs.finished
    frozen, copy = world.state.freeze(), FSM()
    copy.restore(frozen.index, frozen.term, frozen.chunks())
    assert whole(copy) == whole(world.state)
    assert copy.store.jobs.periodic.keys() == world.state.store.jobs.periodic.keys() != set()
    world.stop()
    assert world.state.store.jobs.finished
    assert not world.state.store.jobs.periodic


async def test_only_changed_jobs_are_recomputed_and_in_batches() -> None:
    world, count = SchedulerWorld("a1"), 3 * JOBS_PER_BATCH
    for number in range(count):
        world.submit(job(f"j{number}", kind="batch", cron=MINUTELY))
    consensus: Any = None
    keeper = PeriodicController(consensus=consensus, state=world.state, wall_ms=lambda: world.now_ms, log=get_logger())

    async def goes_on() -> None:
        keeper.applied(world.state.index)
        for _ in range(10):
            await asyncio.sleep(0)

    with patch.object(periodic, "next_ms", return_value=world.now_ms + MINUTE_MS) as asked:
        task = asyncio.create_task(keeper.run())
        await asyncio.sleep(0)
        assert asked.call_count == JOBS_PER_BATCH, "others have their turns"
        await goes_on()
        assert asked.call_count == count
        world.submit(job("plain"))
        await goes_on()
        assert asked.call_count == count
        world.submit(job("j1", kind="batch", cron=MINUTELY, replicas=2))
        await goes_on()
        assert asked.call_count == count + 1
        task.cancel()


@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Europe/Zurich", "2027-03-28"),
        ("Europe/Zurich", "2027-10-31"),
        ("Australia/Lord_Howe", "2024-04-07"),  # by 30 minutes
        ("Australia/Lord_Howe", "2024-10-06"),
        ("Pacific/Chatham", "2024-04-07"),  # at 02:45
        ("Pacific/Chatham", "2024-09-29"),
        ("America/Santiago", "2024-04-07"),  # at midnight
        ("America/Santiago", "2024-09-08"),
        ("Antarctica/Troll", "2024-03-31"),  # by two hours
        ("Antarctica/Troll", "2024-10-27"),
        ("Pacific/Apia", "2011-12-30"),  # by a whole day
    ],
)
def test_schedules_match_a_ticking_clock_across_offset_changes(zone: str, day: str) -> None:
    tick = timedelta(minutes=15)
    times = range(at(day) - 3 * DAY_MS, at(day) + 3 * DAY_MS, 15 * MINUTE_MS)
    local = [datetime.fromtimestamp(time / 1000, ZoneInfo(zone)).replace(tzinfo=None) for time in times]
    for schedule, hours, minutes, fixed in [
        ("*/15 * * * *", range(24), (0, 15, 30, 45), False),
        ("0 * * * *", range(24), (0,), False),
        ("*/30 2,3,23 * * *", (2, 3, 23), (0, 30), False),
        ("15,45 0-2 * * *", (0, 1, 2), (15, 45), True),
        ("0 30 2,23 * * *", (2, 23), (30,), True),
    ]:
        expected, latest = [], local[0] - tick
        for time, now in zip(times, local, strict=True):
            passed = [now - n * tick for n in range((now - latest) // tick)] if fixed else [now]
            latest = max(latest, now)
            if any(moment.hour in hours and moment.minute in minutes for moment in passed):
                expected.append(time)
        for time in times[192 : -192 : 1 if SOAK else 7]:
            assert next_ms(CronSchedule(schedule, zone), time) == min(moment for moment in expected if moment > time)
            assert last_ms(CronSchedule(schedule, zone), time) == max(moment for moment in expected if moment <= time)


def test_clock_beyond_the_calendar_has_no_next_run() -> None:
    assert next_ms(CronSchedule("0 2 * * *", "Asia/Tokyo"), 1 << 53) is None


def lead(world: SchedulerWorld, *steps_ms: int, ignored: bool = False) -> tuple[list[list[int]], int]:
    """Run one leader for ten minutes after each clock step; return the runs per step and the number of proposals."""
    runs: list[list[int]] = []
    proposals = []

    async def propose(data: bytes, *, timeout_s: float) -> object:
        proposals.append(data)
        if not ignored:
            runs[-1] += [event["due_ms"] for _, event in world.apply(decode(data)).changes if event["phase"] == "run"]
        return object()

    async def main() -> None:
        consensus: Any = SimpleNamespace(propose=propose)
        keeper = PeriodicController(
            consensus=consensus, state=world.state, wall_ms=lambda: world.now_ms, log=get_logger()
        )
        task = asyncio.create_task(keeper.run())
        for step_ms in steps_ms:
            world.now_ms += step_ms
            runs.append([])
            for _ in range(60):
                world.now_ms += 10_000
                await asyncio.sleep(2)
        assert task.cancel()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
    return runs, len(proposals)


def scheduled(schedule: str) -> SchedulerWorld:
    world = SchedulerWorld("a1")
    world.now_ms = at("2027-10-31T00:55")  # five minutes before the repeated hour
    world.submit(job(kind="batch", cron=CronSchedule(schedule, "Europe/Zurich", "Replace")))
    return world


@pytest.mark.parametrize("step_ms", [0, 3_600_000, -3_600_000, 3650 * DAY_MS, -3650 * DAY_MS])
def test_schedule_continues_after_a_clock_step_and_its_correction(step_ms: int) -> None:
    runs, proposals = lead(scheduled("* * * * *"), 0, step_ms, -step_ms)
    assert all(len(run_name) in (10, 11) for run_name in runs)
    assert proposals <= 32


@pytest.mark.parametrize("skew_ms", [30_000, 3 * MINUTE_MS])
def test_new_leader_with_a_slow_clock_repeats_no_run(skew_ms: int) -> None:
    world = scheduled("* * * * *")
    (before,), _ = lead(world, 0)
    announced = next_run_ms(world.state.store.jobs.by_id["default/web"], world.now_ms - skew_ms)
    (after,), _ = lead(world, -skew_ms)
    assert after[0] == announced == before[-1] + MINUTE_MS


def test_daily_run_is_not_repeated_when_a_backward_step_is_corrected() -> None:
    runs, _ = lead(scheduled("58 2 * * *"), 0, -400 * DAY_MS, 400 * DAY_MS)
    assert runs == [[at("2027-10-31T00:58")], [], []]


def test_job_submitted_under_a_future_clock_runs_after_the_correction() -> None:
    (runs,), _ = lead(scheduled("* * * * *"), -400 * DAY_MS)
    assert len(runs) == 10


def test_retry_stamped_by_a_future_clock_does_not_block_later_runs() -> None:
    world = clocked()
    world.minute()
    world.schedule()
    world.now_ms += DAY_MS
    world.ends("default/web.0", BAD)
    world.now_ms -= DAY_MS
    assert world.minute() == ["run"]
    assert world.schedule().placed


def test_proposal_without_effect_is_not_repeated() -> None:
    assert lead(scheduled("* * * * *"), 0, ignored=True) == ([[]], 10)


@pytest.mark.parametrize("schedule", ["* 2 * 3 0#2", "*/60 2 8-14 3 */7", "* * 2 * 3 0#2"])
def test_search_gives_up_on_a_schedule_that_daylight_saving_time_always_skips(schedule: str) -> None:
    skipped, now_ms = CronSchedule(schedule, "America/New_York"), at("2026-06-01")
    with patch.object(cron, "CronSim", wraps=cron.CronSim) as searches:
        assert next_ms(skipped, now_ms) is None
        assert searches.call_count < 250
        assert at("2006-03-12") < (last_ms(skipped, now_ms) or 0) < at("2006-03-13")
        assert searches.call_count < 3000


async def test_slow_schedules_end_a_batch_early() -> None:
    world = SchedulerWorld("a1")
    for number in range(8):
        world.submit(job(f"j{number}", kind="batch", cron=MINUTELY))

    def slow(*_: object) -> int:
        world.now_ms += 1000
        return 1

    consensus: Any = None
    keeper = PeriodicController(consensus=consensus, state=world.state, wall_ms=lambda: world.now_ms, log=get_logger())
    with patch.object(periodic, "next_ms", side_effect=slow) as asked, patch.object(periodic, "last_ms", slow):
        refresh = asyncio.create_task(keeper._refresh())
        await asyncio.sleep(0)
        assert asked.call_count == 1
        await refresh
        assert len(keeper._due(world.now_ms)) == 1

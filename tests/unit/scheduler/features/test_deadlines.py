"""Deadlines: admission, bookings, backfill, warnings and delays."""

from __future__ import annotations

import random
from datetime import UTC, datetime

import pytest

from scheduler.errors import JobError, JobFileError
from scheduler.explain.dry_run import dry_run
from scheduler.explain.placement import explain
from scheduler.features.deadlines import forecast
from scheduler.features.deadlines import rules as deadlines
from scheduler.features.deadlines.feature import deadline_metrics
from scheduler.features.deadlines.table import DeadlineTable
from scheduler.jobspec.resolve import load_job
from scheduler.model import commands
from scheduler.model.responses.jobs import DeadlineForecast
from scheduler.model.types import CronSchedule, Gpus
from scheduler.model.units import format_time
from scheduler.planner.planner import Planner
from scheduler.state.apply.placement.reservation import WAITED_MS, reservation_due
from testbed.clusters.dev_cluster import EXAMPLES
from tests.support.budget import seeds
from tests.support.limits import shrink
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job
from tests.support.scheduler.snapshots import restored
from tests.support.scheduler.state_queries import job_detail

MINUTE = 60_000


def batch(name: str, minutes: int = 0, within: int = 0, cpu: int = 1000, **changes):
    timing = {"estimate_ms": minutes * MINUTE, "deadline_after_ms": within * MINUTE}
    return job(name, kind="batch", cpu_millicores=cpu, **timing, **changes)


def placed(world: SchedulerWorld) -> list[str]:
    result = world.schedule()
    assert result.refused == ()
    return [allocation.removeprefix("default/") for allocation, _, _ in result.placed]


def status(world: SchedulerWorld, name: str) -> DeadlineForecast:
    return job_detail(world.state, f"default/{name}").deadline


def why(world: SchedulerWorld, name: str) -> str:
    return explain(world.state, f"default/{name}", world.now_ms).reason


def tick(world: SchedulerWorld, minutes: float = 0) -> list[tuple[str, str]]:
    """Let time pass and run the controller. Return the deadline events."""
    world.now_ms += round(minutes * MINUTE)
    command = reservation_due(world.state.store, world.now_ms)
    changes = world.apply(command).changes if command else ()
    return [(fields["job"].removeprefix("default/"), fields["do"]) for kind, fields in changes if kind == "deadline"]


@pytest.fixture
def busy() -> SchedulerWorld:
    """Half of the only node is in use for 30 minutes."""
    world = SchedulerWorld("a1", cpu=2000)
    world.submit(batch("first", 30))
    assert placed(world) == ["first.0"]
    return world


def test_impossible_deadline_is_refused_with_a_time_that_is_feasible(busy: SchedulerWorld):
    refused = busy.submit(spec := batch("report", 20, 45, cpu=2000))
    assert refused.code == "deadline-infeasible"
    assert "the earliest feasible deadline is " + format_time(busy.now_ms + 50 * MINUTE) in refused.message
    assert job_detail(busy.state, "default/report") is None
    assert (
        dry_run(busy.state, busy.state.freeze(), commands.SubmitJob(spec, "plan", -1, busy.now_ms)).reason
        == refused.message
    )
    assert busy.apply(commands.SubmitJobs(((spec, -1),), "all", busy.now_ms)).code == "deadline-infeasible"
    assert not busy.submit(batch("report", 20, 50, cpu=2000)).code


def test_work_without_an_estimate_is_assumed_never_to_end_unless_it_can_be_preempted():
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(batch("unknown"))
    placed(world)
    assert "without an estimate" in world.submit(batch("report", 1, 600)).message
    assert world.submit(batch("report", 1, 600, priority=1, preemption="Never")).code
    assert not world.submit(batch("report", 1, 2, priority=1)).code
    world.schedule()
    world.ends("default/unknown.0", STOPPED)
    assert placed(world) == ["report.0"]


def test_earliest_deadline_goes_first_but_never_at_the_cost_of_an_admitted_job(busy: SchedulerWorld):
    busy.submit(batch("none", 10, cpu=2000))
    assert not busy.submit(batch("late", 10, 55, cpu=2000)).code
    assert not busy.submit(batch("soon", 10, 45, cpu=2000)).code
    assert busy.submit(batch("third", 10, 50, cpu=2000)).code == "deadline-infeasible"
    busy.ends("default/first.0")
    for name in ("soon.0", "late.0", "none.0"):
        assert placed(busy) == [name]
        busy.ends(f"default/{name}")
    assert tick(busy) == [("late", "met"), ("soon", "met")]
    assert not len(busy.state.store.feature(DeadlineTable).bookings)


def test_only_work_that_ends_in_time_backfills_a_booking(busy: SchedulerWorld):
    busy.submit(batch("report", 20, 60, cpu=2000))
    for spec in (batch("unknown"), batch("long", 31), job("service")):
        busy.submit(spec)
        (rejection,) = busy.plan(busy.at(f"default/{spec.workload.job}.0", "a1")).refused
        assert rejection.code == "no-cpu"
    busy.submit(batch("short", 30))
    assert "for the deadline of default/report, and a run of 31m would not end by then" in why(busy, "long")
    assert f"a1 booked for it from {format_time(busy.now_ms + 30 * MINUTE)}" in why(busy, "report")
    assert restored(busy.state).store.holds.on == busy.state.store.holds.on
    assert placed(busy) == ["short.0"]


@pytest.mark.parametrize("changes", [{"priority": 1}, {"namespace": "idle"}, {"consistency": "available"}])
def test_booking_yields_to_priority_fair_share_and_available_jobs(busy: SchedulerWorld, changes: dict):
    busy.submit(batch("report", 20, 60, cpu=2000))
    busy.submit(job("web", **changes))
    assert len(placed(busy)) == 1
    assert tick(busy) == [("report", "at-risk")]


def test_stopping_a_job_frees_its_booking(busy: SchedulerWorld):
    busy.submit(batch("report", 20, 60, cpu=2000))
    busy.submit(batch("unknown"))
    planner = Planner(busy.state)
    assert not planner.plan(busy.now_ms).placements
    busy.stop("report")
    assert planner.plan(busy.now_ms).placements
    assert tick(busy) == [("report", "abandoned")]


def test_internal_error_in_a_forecast_stops_no_replica(busy: SchedulerWorld, monkeypatch: pytest.MonkeyPatch):
    busy.submit(batch("report", 20, 60, cpu=2000))
    monkeypatch.setattr("scheduler.features.deadlines.timeline.Timeline._room", None)
    assert "internal error" in busy.submit(batch("other", 1, 60)).message
    assert busy.apply(commands.DelayJob("default/report", 1, busy.now_ms + 1, "cleaner", busy.now_ms)).code
    assert busy.apply(commands.Reserve(busy.now_ms)).ok
    with pytest.raises(JobError):
        tick(busy)


def test_booking_that_can_never_be_used_is_given_up():
    world = SchedulerWorld()
    world.register("a1", cpu=3000, gpus=Gpus(2, "t4"))
    assert not world.submit(batch("shares", 600, 9000, replicas=3, gang=True, gpu_thousandths=600)).code
    world.submit(job("web"))
    assert (placed(world), tick(world, 4)) == ([], []), "the shares fit the sum of the GPUs, but not the devices"
    assert (tick(world, 1), placed(world)) == ([("shares", "at-risk")], ["web.0"])
    assert "although its booked capacity was free" in status(world, "shares").summary
    world.stop("web")
    world.ends("default/web.0", STOPPED)
    assert (tick(world, 1), world.state.store.holds.on) == ([], {})


def test_namespace_reserves_no_more_than_its_quota():
    world = SchedulerWorld("a1", "a2", "a3", cpu=1000)
    world.apply(commands.SetNamespace("small", {"cpu": 1000}, (), 0, world.now_ms))
    for name, replicas in (("wide", 3), ("one", 1), ("two", 1), ("three", 1)):
        assert not world.submit(batch(name, 60, 600, replicas=replicas, namespace="small")).code
    tick(world, 1)
    assert len(world.state.store.holds.on) == 1
    assert not world.submit(batch("report", 10, 11, replicas=2)).code


def test_deadlines_do_not_starve_a_large_job_of_a_namespace_with_a_smaller_share(busy: SchedulerWorld):
    busy.submit(batch("large", cpu=2000, namespace="idle"))
    tick(busy, WAITED_MS / MINUTE)
    busy.submit(batch("next", 60, 600))
    assert placed(busy) == []


def test_one_namespace_cannot_take_all_deadline_slots(busy: SchedulerWorld, monkeypatch: pytest.MonkeyPatch):
    shrink(monkeypatch, "deadline-jobs", cluster=6, share=3)
    shrink(monkeypatch, "deadline-replicas", cluster=20, share=10)
    assert [busy.submit(batch(f"j{n}", 1, 600)).code for n in range(4)] == ["", "", "", "over-limit"]
    assert busy.submit(batch("j0", 1, 600, replicas=9)).code == "over-limit"
    assert not busy.submit(batch("report", 1, 600, namespace="other")).code


def test_jobs_that_missed_their_deadline_do_not_keep_others_from_being_booked(busy: SchedulerWorld, monkeypatch):
    monkeypatch.setattr(forecast, "REBOOKED_MAX", 1)
    busy.submit(batch("missed", 1, 31, cpu=2000))
    busy.submit(batch("report", 20, 55, cpu=2000))
    assert tick(busy, 33) == [("missed", "missed"), ("report", "at-risk")]


def test_forecasts_of_one_command_are_bounded_alike_on_every_replica(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(forecast, "REBOOKING_WORK_MAX", 10_000)
    monkeypatch.setattr(deadlines, "COMMAND_WORK_MAX", 10_000)
    world = SchedulerWorld("a1", cpu=1000)
    for number in range(8):
        assert not world.submit(batch(f"j{number}", 1, 9000 - number, replicas=32)).code
        assert world.state.store.feature(DeadlineTable).work < 25_000
    together = tuple((batch(f"k{number}", 1, 9000, replicas=32), -1) for number in range(8))
    assert "too many to check" in world.apply(commands.SubmitJobs(together, "all", world.now_ms)).message
    copy = SchedulerWorld()
    copy.state = restored(world.state)
    reservation_due(world.state.store, world.now_ms)  # only the leader does this
    for variant in (world, copy):
        variant.apply(commands.Reserve(world.now_ms + 1))
        assert variant.state.store.feature(DeadlineTable).work < 25_000
    assert copy.state.digest() == world.state.digest()


def test_gpus_are_booked():
    world = SchedulerWorld()
    world.register("a1", gpus=Gpus(2, "t4"))
    world.submit(batch("first", 30, gpu_thousandths=1000))
    placed(world)
    assert world.submit(batch("train", 20, 45, gpu_thousandths=2000)).code
    world.submit(batch("train", 20, 60, gpu_thousandths=2000))
    world.submit(batch("long", 40, gpu_thousandths=1000))
    world.submit(batch("plain", 40))
    assert placed(world) == ["plain.0"]


def test_only_work_that_ends_in_time_backfills_the_reservation_of_a_starving_job(busy: SchedulerWorld):
    busy.submit(batch("large", cpu=2000))
    tick(busy, WAITED_MS / MINUTE)
    busy.submit(batch("long", 30))
    assert placed(busy) == []
    assert busy.plan(busy.at("default/long.0", "a1")).refused
    assert "for default/large, which has waited longer, and a run of 30m would not end by then" in why(busy, "long")
    busy.submit(batch("short", 29))
    assert placed(busy) == ["short.0"]


def test_overrun_warns_before_the_deadline_is_missed(busy: SchedulerWorld):
    busy.submit(batch("report", 20, 52, cpu=2000))
    assert tick(busy, 31) == []
    assert tick(busy, 1) == [("report", "at-risk")]
    assert "at risk, because" in why(busy, "report")
    (metric,) = [
        family for family in deadline_metrics(busy.state.store, is_leader=True) if family.name.endswith("deadline_jobs")
    ]
    assert {sample.labels["state"]: sample.value for sample in metric.samples} == {
        "on-track": 0,
        "at-risk": 1,
        "missed": 0,
    }
    assert tick(busy, 21) == [("report", "missed")]
    busy.ends("default/first.0")
    assert placed(busy) == ["report.0"], "a late job still runs"
    busy.ends("default/report.0")
    assert (tick(busy), status(busy, "report").state, busy.state.store.feature(DeadlineTable).missed_count) == (
        [],
        "missed",
        1,
    )
    assert reservation_due(busy.state.store, busy.now_ms) is None


def test_replicas_run_in_waves_but_a_gang_needs_room_for_all(busy: SchedulerWorld):
    assert busy.submit(batch("gang", 10, 35, replicas=2, gang=True)).code
    assert not busy.submit(batch("waves", 10, 40, replicas=5)).code
    assert status(busy, "waves").finish_ms == busy.now_ms + 40 * MINUTE
    assert busy.apply(commands.ScaleJob("default", "waves", 6, "more", busy.now_ms)).code == "deadline-infeasible"


def test_deadline_and_estimate_change_in_place():
    world = SchedulerWorld("a1")
    world.submit(batch("report", 20, 30))
    placed(world)
    due_ms = status(world, "report").deadline_ms
    tick(world, 5)
    assert world.submit(batch("report", 20, 30)).outcome == "unchanged"
    assert not world.submit(batch("report", 40, 30)).code, "an estimate can always be corrected"
    assert (tick(world), status(world, "report").deadline_ms) == ([("report", "at-risk")], due_ms)
    assert world.submit(batch("report", 40, 34)).code
    assert not world.submit(batch("report", 40, 35)).code
    assert (status(world, "report").state, world.state_of("default/report.0")) == ("on-track", "placed")


def test_dependencies_count_against_a_deadline_and_hold_no_capacity(busy: SchedulerWorld):
    assert "dependencies" in busy.submit(batch("next", 10, 39, depends_on=("default/first",))).message
    assert not busy.submit(batch("next", 10, 40, depends_on=("default/first",))).code
    assert not busy.state.store.holds.on


def test_each_periodic_run_has_its_own_deadline():
    world = SchedulerWorld("a1")
    world.submit(batch("hourly", 5, 10, cron=CronSchedule("0 * * * *")))
    for minutes, outcome in ((5, "met"), (11, "missed")):
        tick(world, 60)
        world.apply(commands.StartRuns((commands.Run("default/hourly", 1, world.now_ms),), world.now_ms))
        placed(world)
        world.now_ms += minutes * MINUTE
        world.ends("default/hourly.0")
        assert tick(world) == [("hourly", outcome)]


def test_infeasible_example_is_refused_on_two_nodes():
    example = load_job((EXAMPLES / "deadline-infeasible.toml").read_text())
    result = SchedulerWorld("a1", "a2", cpu=1000).submit(example)
    assert result.code == "deadline-infeasible"
    assert result.message.endswith("in 50m")


def test_job_can_be_delayed_until_its_latest_safe_start():
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(batch("flexible", 60, 600))
    store = world.state.store
    start_ms = deadlines.delayed_starts(store, store.jobs.by_id["default/flexible"], world.now_ms)
    latest_ms = world.now_ms + (600 - 60 - 6 - 1) * MINUTE
    assert (start_ms(latest_ms), start_ms(latest_ms + 1)) == (latest_ms, None)
    assert world.apply(commands.DelayJob("default/flexible", 1, latest_ms + 1, "cleaner", world.now_ms)).code
    assert not world.apply(commands.DelayJob("default/flexible", 1, latest_ms, "cleaner", world.now_ms)).code
    assert not Planner(restored(world.state)).plan(world.now_ms).placements
    assert (tick(world, 1), placed(world)) == ([], [])
    assert f"delayed until {format_time(latest_ms)}: cleaner" in why(world, "flexible")
    world.now_ms = latest_ms
    assert placed(world) == ["flexible.0"]


def test_charge_follows_scaling_survives_a_snapshot_and_ends_with_the_job():
    world = SchedulerWorld("a1", cpu=4000)
    world.submit(batch("report", 10, 600))
    assert not world.apply(commands.ScaleJob("default", "report", 3, "scale", world.now_ms)).code
    for state in (world.state, restored(world.state)):
        assert state.store.usage.by_namespace["default"]["deadline-replicas"] == 3
    store = world.state.store
    world.apply(commands.StopJob("default", "report", "stop", world.now_ms))
    store.remove_jobs([store.jobs.by_id["default/report"]])
    table = store.feature(DeadlineTable)
    assert (len(table.deadlines), len(table.bookings), len(store.holds.due_ms)) == (0, 0, 0)


def test_delay_ends_when_its_booking_keeps_a_service_off_an_idle_node():
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(batch("flexible", 10, 900))
    world.apply(commands.DelayJob("default/flexible", 1, world.now_ms + 600 * MINUTE, "cleaner", world.now_ms))
    world.submit(job("web"))
    assert (placed(world), tick(world, 1), tick(world, 1)) == ([], [], [("flexible", "delay")])
    assert placed(world) == ["flexible.0"]
    world.ends("default/flexible.0")
    assert placed(world) == ["web.0"]


@pytest.mark.parametrize("seed", seeds(4))
def test_admitted_jobs_meet_their_deadlines_if_no_estimate_is_exceeded(seed: int):
    rng, world = random.Random(seed), SchedulerWorld("a1", "a2", "a3", cpu=2000)
    planner, ends, admitted, events = Planner(world.state), dict[str, int](), list[str](), list[tuple[str, str]]()
    for minute in range(90):
        world.now_ms += MINUTE
        for allocation in [name for name, end in ends.items() if end == minute]:
            world.ends(allocation)
        if minute < 40:
            run, count = rng.randint(1, 8), rng.randint(1, 3)
            within = run + rng.randint(0, 15) if rng.random() < 0.8 else 0
            spec = batch(f"j{minute}", run, within, rng.choice([1000, 2000]), replicas=count, gang=rng.random() < 0.5)
            admitted += [f"j{minute}"] if not world.submit(spec).code and within else []
        events += tick(world)
        while placements := planner.plan(world.now_ms).placements:
            result = world.plan(*placements)
            assert result.refused == ()
            for allocation, _, _ in result.placed:
                ends[allocation] = minute + world.state.store.locate(allocation)[0].spec.estimate_ms // MINUTE
    assert 10 < len(admitted) < 32
    assert sorted(events) == sorted((name, "met") for name in admitted)
    assert restored(world.state).digest() == world.state.digest()


BATCH = 'name = "a"\ncommand = ["true"]\nkind = "batch"\n'


def test_deadline_is_a_duration_or_a_time():
    assert load_job(BATCH + 'deadline = "1.5h"\nestimated_run_time = 60').deadline_after_ms == 90 * MINUTE
    toml = load_job(BATCH + 'deadline = 2030-01-01T01:00:00+01:00\nestimated_run_time = "1m"')
    yaml = load_job("{name: a, command: [x], kind: batch, estimated_run_time: 1m, deadline: 2030-01-01T00:00:00Z}")
    assert toml.deadline_at_ms == yaml.deadline_at_ms == 1_893_456_000_000


def test_times_are_formatted_like_datetime_does():
    for seconds in (0, 951_782_400, 4_107_542_400, *random.Random(1).sample(range(1 << 37), 200)):
        assert format_time(1000 * seconds) == f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"


def test_realtime_reservation_counts_as_a_cpu_request():
    assert load_job(BATCH + "realtime = {runtime_us = 1000, period_us = 3000}").cpu_millicores == 334


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('deadline = "1h"', "estimated_run_time is missing"),
        ('deadline = "soon"\nestimated_run_time = "1m"', "deadline is invalid"),
        ('deadline = "1m"\nestimated_run_time = "2m"', "shorter than"),
        ('deadline = 2030-01-01\nestimated_run_time = "1m"', "no time zone"),
        ('estimated_run_time = "400d"', "between 1s and"),
        ('deadline = "1h"\nestimated_run_time = "1m"\nreplicas = 257', "limited to 256"),
        ('deadline = "1h"\nestimated_run_time = "1m"\nconsistency = "available"', "only a quorum"),
        ('deadline = "2030-01-01T00:00:00Z"\nestimated_run_time = "1m"\nschedule = "0 * * * *"', "fixed time"),
        ("realtime = {runtime_us = 2000, period_us = 3000, deadline_us = 1000}", "runtime_us <= deadline_us"),
        ('realtime = {runtime_us = 500, period_us = 1000}\nresources.limits.cpu = "400m"', "less than the 500m"),
        ('realtime = {runtime_us = 500, period_us = 1000}\nruntimeClassName = "auto"', "process or oci"),
        ('realtime = {runtime_us = 500, period_us = 1000}\nnodeSelector."skerry/cpu-policy" = "static"', "cpuset"),
    ],
)
def test_invalid_timing_is_rejected(text: str, message: str):
    with pytest.raises(JobFileError, match=message):
        load_job(BATCH + text)

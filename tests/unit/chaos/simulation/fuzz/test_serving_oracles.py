"""The oracles for progress and true status reject what they should, and seeds draw every gray failure."""

from __future__ import annotations

import pytest

from chaos.simulation.fuzz.faults import scope_of
from chaos.simulation.fuzz.gray_failures import DISK_FAULTS, LINK_FAULTS, draw_half_broken, draw_shared_stall
from chaos.simulation.fuzz.oracles.convergence import missing_processes
from chaos.simulation.fuzz.oracles.serving import StatusSample, check_readiness, check_started, claimed_tolerance
from chaos.simulation.profile import draw_profile
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

WEB = "default/web.0"
PROBES = {"default/web": "a1"}


@pytest.mark.parametrize(("cpu", "is_reported"), [(1000, True), (1001, False)])
def test_pending_job_is_reported_only_if_it_fits(cpu, is_reported):
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("web", cpu_millicores=cpu))
    assert bool(check_started(world.state, PROBES, ())) is is_reported


def test_only_a_process_proves_that_a_job_runs():
    world = SchedulerWorld("a1", cpu=1000)
    world.submit(job("web", cpu_millicores=1000))
    world.schedule()
    world.runs(WEB)
    assert "has not started" in check_started(world.state, PROBES, ())
    assert check_started(world.state, PROBES, [WEB]) == ""
    [(allocation, epoch, _)] = missing_processes(world.state, {"a1": ()})
    assert missing_processes(world.state, {"a1": [(allocation, epoch)]}) == []


def test_replica_that_stays_ready_must_serve_reads():
    failing, serving = StatusSample(is_ready=True), StatusSample(is_ready=True, serves_reads=True)
    assert check_readiness({"n1": [serving] * 2, "n2": [failing] * 2}) == "n2 is ready, but serves no reads"
    assert check_readiness({"n1": [failing, serving], "n2": [failing, StatusSample()]}) == ""
    assert check_readiness({"n1": [failing, StatusSample(), failing]}), "flapping is no excuse"


def test_highest_lasting_claim_of_any_replica_is_tested():
    claims = {"n1": (0, 0), "n2": (1, 1), "n3": (2, 0)}
    samples = {name: [StatusSample(survives) for survives in claimed] for name, claimed in claims.items()}
    assert claimed_tolerance(samples) == (1, "n2")


def test_seeds_draw_every_gray_failure_and_leave_a_healthy_majority():
    profiles = [draw_profile(seed) for seed in range(200)]
    drawn = set()
    for profile in profiles:
        impairments = draw_half_broken(profile)
        assert 2 * len(impairments) < len(profile.voter_names)
        assert all(scope_of(profile).allows(impairment.step(profile.replica_names)) for impairment in impairments)
        drawn |= {impairment.fault for impairment in impairments}
    assert drawn == {*DISK_FAULTS, *LINK_FAULTS}
    assert {stall.fault for stall in map(draw_shared_stall, profiles) if stall} == {"pause", "stall"}

"""Plans are reproducible, varied, survivable and of the documented size."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys

import msgspec
import pytest

from chaos.faults.registry import FAULTS
from chaos.simulation.fuzz.faults import make_survivable, replicas_losing_data, step_on
from chaos.simulation.fuzz.plan import Plan, draw_plan
from chaos.simulation.fuzz.splits import has_available_jobs
from chaos.simulation.fuzz.workloads.generator import TEAM, job_names, qualified_name
from chaos.simulation.profile import draw_profile
from scheduler.jobspec.resolve import resolve_object
from tests.support.budget import SOAK

SEEDS = range(400 if SOAK else 150)


@pytest.fixture(scope="module")
def plans():
    return [draw_plan(seed, available=False) for seed in SEEDS]


@pytest.mark.soak
def test_a_seed_is_the_same_plan_in_every_process(plans):
    script = (
        "import json, msgspec; from chaos.simulation.fuzz.plan import draw_plan;"
        "print(json.dumps([msgspec.to_builtins(draw_plan(seed, available=seed > 9)) for seed in range(20)]))"
    )
    said = [
        subprocess.run(
            [sys.executable, "-c", script], capture_output=True, check=True, env={"PYTHONHASHSEED": hash_seed}
        ).stdout
        for hash_seed in ("0", "1")
    ]
    assert said[0] == said[1]
    assert json.loads(said[0])[:10] == json.loads(json.dumps([msgspec.to_builtins(plan) for plan in plans[:10]]))


def test_plan_round_trips_through_json(plans):
    for plan in plans[:20]:
        assert msgspec.json.decode(json.dumps(msgspec.to_builtins(plan)), type=Plan) == plan


def test_every_plan_has_the_documented_size(plans):
    assert {len(plan.profile.replicas) for plan in plans} == {3, 4, 5}
    assert all(len(plan.profile.agents) >= 4 for plan in plans)
    assert all(len(job_names(plan.load)) >= 50 for plan in plans)
    assert all(len(plan.faults) >= 3 for plan in plans)
    assert statistics.median(plan.profile.safety_ms for plan in plans) >= 13_800


def test_job_names_repeat_across_namespaces_and_calls_target_the_right_one(plans):
    shared = 0
    for plan in plans:
        names = set(job_names(plan.load))
        shared += sum(f"{TEAM}/{name}" in names for name in names)
        for call in plan.load:
            if call.kind == "submit":
                assert qualified_name(call.target) == f"{call.job.get('namespace', 'default')}/{call.job['name']}"
            elif call.kind in ("stop", "read", "promote"):
                assert call.target in names
    assert shared > len(plans)


def test_concurrent_scaling_calls_come_in_pairs_per_expected_version(plans):
    versions = [[call.expected for call in plan.load if call.target == "scaled"] for plan in plans]
    assert [0, 0, 1, 1, 2, 2, 3, 3] in [sorted(version) for version in versions]


def test_only_some_seeds_have_affinity_node_loss_a_watcher_or_a_backup(plans):
    ruled = [plan for plan in plans if "guest" in job_names(plan.load)]
    assert {"host", "guest", "hermit", "flock", "even"} <= {name for plan in ruled for name in job_names(plan.load)}
    for chosen in (
        ruled,
        [plan for plan in plans if plan.node_loss],
        [plan for plan in plans if plan.watch],
        [plan for plan in plans if plan.backup],
    ):
        assert len(plans) // 10 < len(chosen) < len(plans) // 2
    assert all(plan.node_loss.node not in plan.surviving_agents for plan in plans if plan.node_loss)


def test_about_one_seed_in_twenty_runs_over_http(plans):
    share = sum(plan.profile.transport == "http" for plan in plans) / len(plans)
    assert 0.02 < share < 0.09
    assert draw_profile(1, "http").transport == "http"
    assert msgspec.structs.replace(draw_profile(1, "http"), transport=draw_profile(1).transport) == draw_profile(1)


def test_every_kind_of_fault_is_drawn_and_no_seed_has_them_all(plans):
    drawn = {fault.fault for plan in plans for fault in plan.faults}
    assert drawn == set(FAULTS) - {"command", "apply", "silence", "failing-dns", "slow-dns", "revert-disk"}
    assert max(len({fault.fault for fault in plan.faults}) for plan in plans) <= 10


def test_available_jobs_only_add_to_a_plan(plans):
    for plan in plans[:20]:
        more = draw_plan(plan.seed, available=True)
        assert tuple(fault for fault in more.faults if fault in plan.faults) == plan.faults != more.faults
        timed_by_faults = {"faults": plan.faults, "migrations": plan.migrations}
        assert msgspec.structs.replace(more, available=None, **timed_by_faults) == plan
        assert draw_plan(plan.seed) in (plan, more)
        assert msgspec.json.decode(json.dumps(msgspec.to_builtins(more)), type=Plan) == more
    assert 0.2 < sum(map(has_available_jobs, range(300))) / 300 < 0.45


def test_faults_lie_within_the_safety_phase(plans):
    for plan in plans:
        faults = list(plan.faults)
        if any(call.job.get("name") == "warming" for call in plan.load):
            # The cut that replaces this job's copies follows all other faults, and the phase waits for it.
            cut = faults.pop()
            assert (cut.fault, cut.at_ms) == ("isolate", plan.profile.safety_ms)
        for fault in faults:
            assert fault.at_ms >= 2_000
            assert fault.at_ms + fault.for_ms <= max(plan.profile.safety_ms, 2_001 + fault.for_ms), fault


def test_synced_bytes_are_never_lost_on_half_of_the_replicas(plans):
    for plan in plans:
        assert len(replicas_losing_data(plan.faults)) <= (len(plan.profile.replicas) - 1) // 2
        assert len(set(replicas_losing_data(plan.faults))) == len(replicas_losing_data(plan.faults))
    assert any(replicas_losing_data(plan.faults) for plan in plans)


def test_second_data_loss_becomes_a_power_loss():
    profile = msgspec.structs.replace(draw_profile(0), replicas=draw_profile(0).replicas[:3])
    schedule = make_survivable(
        (step_on("wipe", 1, 1, ("n1",)), step_on("bit-rot", 2, 1, ("n2",)), step_on("wipe", 3, 1, ("n1",))), profile
    )
    assert [fault.fault for fault in schedule] == ["wipe", "power", "power"]


def test_the_core_is_a_majority_of_replicas_that_kept_their_disks(plans):
    for plan in plans:
        replicas = [name for name in plan.core if name in plan.profile.replica_names]
        assert len(set(replicas) - set(plan.profile.observers)) > len(plan.profile.voter_names) / 2
        assert not set(replicas) & set(replicas_losing_data(plan.faults))
        everybody = {*plan.profile.replica_names, *plan.profile.agent_names}
        assert set(plan.core) | {name for name, _ in plan.rest} == everybody
        assert not set(plan.core) & {name for name, _ in plan.rest}
    assert any(len(plan.core) < len(plan.profile.replicas) + len(plan.profile.agents) for plan in plans)


def test_every_generated_job_is_valid(plans):
    kinds = set()
    for plan in plans[:40]:
        for call in plan.load:
            if call.kind == "submit":
                job = resolve_object(call.job)
                kinds.add((job.workload.kind, job.workload.on_disconnect))
    assert kinds >= {(kind, policy) for kind in ("batch", "service") for policy in ("replace", "keep", "stop")}
    assert ("system", "keep") in kinds


def test_changing_the_faults_does_not_change_the_load(plans):
    other = msgspec.structs.replace(plans[3], faults=plans[3].faults[:1])
    assert other.load == draw_plan(3).load
    assert len({json.dumps(msgspec.to_builtins(plan)["load"]) for plan in plans[:50]}) == 50

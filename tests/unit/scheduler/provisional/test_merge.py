"""Forks of one state, and what their merges do to it."""

from __future__ import annotations

from itertools import permutations, product
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from scheduler.errors import JobFileError
from scheduler.explain.merges import losing_spec, merge_history
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.agent_protocol import Desired
from scheduler.model.commands import ApiToken, Collect, CreateApiToken, RevokeApiToken, ScaleJob
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.provisional import AVAILABLE_REPLICAS_MAX, is_provisional
from scheduler.model.types import PORTS_MAX, ResolvedJob, RestartPolicy
from scheduler.provisional import fork as fork_module
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.tables import merges
from tests.support.api_calls import as_json
from tests.support.limits import set_shares, shrink
from tests.support.scheduler.forks import WEB, WEB_0, ForkedWorld, available, decisions
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job


def last_reason(world: SchedulerWorld) -> str:
    return str(merge_history(world.state.store, WEB)[0].reason)


def spec_of(world: SchedulerWorld) -> ResolvedJob | None:
    record = world.state.store.jobs.get(WEB)
    return None if record is None or record.stopped else record.spec


def test_running_allocation_is_adopted_with_its_epoch_port_and_address() -> None:
    world = SchedulerWorld("a1", "a2", network=ClusterNetwork())
    side = ForkedWorld(world, 1, "a2")
    spec = available()
    side.submit(replace(spec, workload=replace(spec.workload, ports=(("http", 0),), container_ports=(80,))))
    side.start()
    side.report(WEB_0, "running", address="10.192.1.7")
    side.merge()
    assert decisions(world) == ["applied", "adopted"]
    assert world.formatted(WEB_0).address == "10.192.1.7"
    assert world.state.store.services.named.get(WEB) == side.state.store.services.named.get(WEB)
    assert world.state.desired_for("a2") == side.state.desired_for("a2")
    assert is_provisional(world.formatted(WEB_0).epoch)
    assert world.state_of(WEB_0) == "running"
    assert not world.schedule().placed


@pytest.mark.parametrize(
    ("reported", "in_fork", "merged"),
    [("10.192.2.7", "10.192.2.7", "10.192.2.7"), ("10.192.0.7", "", ""), ("10.192.9.7", "10.192.9.7", "")],
)
def test_fork_keeps_the_address_of_a_newer_node_unless_it_belongs_to_another(reported, in_fork, merged) -> None:
    world = SchedulerWorld("a1", network=ClusterNetwork())
    side = ForkedWorld(world, 1, "a2")
    world.register("also-new")
    world.register("a2")
    side.network = world.network
    side.register("a2")
    assert side.state.registration("a2").subnet == ""
    side.submit(available())
    side.start()
    side.report(WEB_0, "running", address=reported)
    assert side.formatted(WEB_0).address == in_fork
    side.merge()
    assert world.formatted(WEB_0).address == merged


def test_reboot_ends_an_adopted_attempt_only_if_the_earlier_boot_reported_it() -> None:
    world = SchedulerWorld("a1")
    side = ForkedWorld(world, 1, "a1")
    side.submit(available(replicas=2))
    side.start(WEB_0, "default/web.1")
    side.merge()
    world.runs(WEB_0)
    world.register("a1", incarnation="after-reboot", boot="second")
    assert (world.state_of(WEB_0) == "running", world.state_of("default/web.1")) == (False, "running")


def test_repeated_and_extended_merges_decide_everything_once() -> None:
    world = SchedulerWorld("a1")
    side = ForkedWorld(world, 1, "a1")
    side.submit(available())
    side.start(WEB_0)
    (first,) = side.fork.merge_commands(world.now_ms)
    world.apply(replace(first, last=False))
    side.apply(ScaleJob("default", "web", 2, "scale", side.now_ms))
    side.start("default/web.1")
    side.merge()
    side.merge()
    world.apply(first)
    assert decisions(world) == ["applied", "adopted", "applied", "adopted"]
    assert world.state.job_version(WEB) == 2


@pytest.mark.parametrize("collected", [False, True])
def test_committed_stop_beats_a_provisional_update_even_after_garbage_collection(collected: bool) -> None:
    world = SchedulerWorld("a1")
    world.submit(available())
    side = ForkedWorld(world, 1, "a1")
    side.now_ms += 60_000
    side.submit(available(replicas=2))
    side.start(WEB_0)
    world.stop()
    if collected:
        assert world.apply(Collect(world.now_ms + 1, 0, 100, world.now_ms)).jobs == (WEB,)
    side.merge()
    assert spec_of(world) is None
    assert decisions(world) == ["conflict", "evicted"]
    assert losing_spec(world.state.store, WEB, merge_history(world.state.store, WEB)[1].edit).replicas == 2


@pytest.mark.parametrize(
    ("provisional", "committed"), list(product(["submit", "scale", "stop"], ["submit", "scale", "stop", "update"]))
)
def test_edit_conflicts_only_if_the_committed_edit_had_another_result(provisional: str, committed: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(available())
    side = ForkedWorld(world, 1, "a1")
    for where, action in ((side, provisional), (world, committed)):
        if action == "stop":
            where.stop()
        elif action == "scale":
            where.apply(ScaleJob("default", "web", 2, f"scale-{where is side}", where.now_ms))
        else:
            where.submit(available(replicas=2, env={"NEW": "1"} if action == "update" else {}))
    expected = spec_of(world), world.state.job_version(WEB)
    side.merge()
    assert decisions(world) == ["unchanged" if spec_of(side) == spec_of(world) else "conflict"]
    assert (spec_of(world), world.state.job_version(WEB)) == expected


def test_job_does_not_revive_after_its_tombstone_was_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merges, "TOMBSTONES_MAX", 1)
    world = SchedulerWorld()
    world.submit(available())
    side = ForkedWorld(world, 1)
    side.submit(available(replicas=2))
    world.stop()
    world.submit(available("other"))
    world.stop("other")
    world.apply(Collect(world.now_ms + 1, 0, 100, world.now_ms))
    assert WEB not in world.state.store.merges.vectors
    side.merge()
    assert spec_of(world) is None


EDITS = st.lists(st.tuples(st.integers(0, 2), st.sampled_from(["submit", "scale", "stop"])), min_size=1, max_size=6)


@settings(max_examples=8, deadline=None)
@given(edits=EDITS, exists=st.booleans())
def test_last_provisional_edit_wins_in_every_merge_order(edits: list[tuple[int, str]], exists: bool) -> None:
    for order in permutations(range(3)):
        world = SchedulerWorld()
        if exists:
            world.submit(available())
        sides = [ForkedWorld(world, replica) for replica in range(3)]
        expected, accepted = spec_of(world), 0
        for step, (replica, action) in enumerate(edits, start=2):
            side = sides[replica]
            side.now_ms = world.now_ms + step
            if action == "submit":
                result = side.submit(available(env={"STEP": str(step)}))
            else:
                result = (
                    side.stop() if action == "stop" else side.apply(ScaleJob("default", "web", step, f"s{step}", 1))
                )
            if result.ok:
                expected, accepted = spec_of(side), accepted + 1
        for replica in order:
            sides[replica].merge()
        assert spec_of(world) == expected
        assert len(decisions(world)) >= accepted


def test_request_that_was_also_committed_is_a_duplicate_and_blocks_no_later_edit() -> None:
    world = SchedulerWorld("a1")
    side = ForkedWorld(world, 1, "a1")
    side.submit(available(), request="same")
    side.apply(ScaleJob("default", "web", 3, "scale", side.now_ms))
    world.submit(available(), request="same")
    side.merge()
    assert decisions(world) == ["duplicate", "applied"]
    assert world.apply(ScaleJob("default", "web", 3, "scale", 1)).repeated


def test_revoked_token_loses_its_submission_even_if_someone_else_scaled_it() -> None:
    world = SchedulerWorld("a1")
    token = ApiToken(digest="a" * 64, name="ci", scope="submit")
    world.apply(CreateApiToken(token, world.now_ms))
    side = ForkedWorld(world, 1, "a1")
    side.token = token.id
    side.submit(available())
    side.token = ""
    side.apply(ScaleJob("default", "web", 2, "scale", side.now_ms))
    side.start(WEB_0)
    world.apply(RevokeApiToken(token.id))
    side.merge()
    assert decisions(world) == ["rejected", "rejected", "evicted"]
    assert spec_of(world) is None


def test_committed_work_keeps_a_full_node() -> None:
    world = SchedulerWorld("a1", cpu=1000)
    side = ForkedWorld(world, 1, "a1")
    side.submit(available(cpu_millicores=600))
    side.start(WEB_0)
    world.submit(job("strong", cpu_millicores=600))
    world.schedule()
    side.merge()
    assert decisions(world) == ["applied", "evicted"]
    assert "committed work needs the node" in last_reason(world)
    assert world.free("a1")[0] == 400


def test_quota_that_was_lowered_evicts() -> None:
    world = SchedulerWorld("a1")
    side = ForkedWorld(world, 1, "a1")
    side.submit(available(kind="batch", replicas=2))
    side.start(WEB_0, "default/web.1")
    world.apply(commands.SetNamespace("default", {"cpu": 100}, (), 0, world.now_ms))
    side.merge()
    assert decisions(world) == ["applied", "adopted", "evicted"]


@pytest.mark.parametrize(("delay_ms", "survivor"), [(-5, "a2"), (5, "a1")])
def test_older_of_two_copies_survives(delay_ms: int, survivor: str) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(available())
    side = ForkedWorld(world, 1, "a2")
    world.plan(world.at(WEB_0, "a1"))
    world.runs(WEB_0)
    side.now_ms += delay_ms
    side.start(WEB_0)
    side.merge()
    assert world.formatted(WEB_0).node == survivor
    assert bool(world.state.desired_for("a1")[1]) == (survivor == "a2")


@pytest.mark.parametrize("delay_ms", [-1_000, 1_000])
@pytest.mark.parametrize("ready", ["a1", "a2"])
def test_ready_copy_of_a_server_survives_whatever_its_age(delay_ms: int, ready: str) -> None:
    world, spec = SchedulerWorld("a1", "a2", network=ClusterNetwork()), available()
    world.submit(replace(spec, workload=replace(spec.workload, ports=(("http", 0),), container_ports=(80,))))
    side = ForkedWorld(world, 1, "a2")
    world.plan(world.at(WEB_0, "a1"))
    world.report(WEB_0, "running", ready=ready == "a1")
    side.now_ms += delay_ms
    side.start()
    side.report(WEB_0, "running", ready=ready == "a2")
    side.merge()
    assert world.formatted(WEB_0).node == ready


@pytest.mark.parametrize("ran", [True, False])
def test_finished_batch_is_not_run_again_unless_its_node_refused_it(ran: bool) -> None:
    world = SchedulerWorld("a1")
    side = ForkedWorld(world, 1, "a1")
    side.submit(available(kind="batch"))
    side.start()
    side.ends(WEB_0) if ran else side.ends(WEB_0, STOPPED)
    side.merge()
    assert world.state.job_state(WEB) == ("complete" if ran else "pending")


def test_merge_waits_for_lost_nodes_and_for_exits_that_free_capacity() -> None:
    world = SchedulerWorld("a1")
    world.submit(available())
    world.schedule()
    side = ForkedWorld(world, 1, "a1")
    side.ends(WEB_0)
    side.now_ms += 5_000
    side.start(WEB_0)
    world.lose("a1")
    assert side.fork.awaited_nodes(world.state.store) == ["a1"]
    world.register("a1")
    assert side.fork.awaited_nodes(world.state.store) == ["a1"]
    world.ends(WEB_0)
    assert side.fork.awaited_nodes(world.state.store) == []


def test_agents_get_no_order_about_strong_jobs() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("strong"))
    world.submit(job("other"))
    world.schedule()
    side = ForkedWorld(world, 1, "a1")
    side.stop("strong")
    side.submit(available())
    side.start()
    desired = side.fork.for_agent(Desired(0, 1, *side.state.desired_for("a1")))
    assert {assignment.allocation: assignment.origin for assignment in desired.assignments} == {
        "default/other.0": "",
        WEB_0: "n1/s",
    }
    assert not desired.stops


def test_full_journal_refuses_edits_but_not_stops_or_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch, "provisional-edits", cluster=9, share=1)
    side = ForkedWorld(SchedulerWorld(), 1)
    side.submit(available(), request="first")
    assert side.submit(available("more")).code == "journal-full"
    assert side.submit(available(), request="first").repeated
    assert side.stop().ok
    assert side.stop().code == "journal-full"
    assert side.submit(available(namespace="shop")).ok


def test_merge_stays_within_the_shares_of_jobs_and_of_merge_histories() -> None:
    world = SchedulerWorld()
    side = ForkedWorld(world, 1)
    for name in ("a", "b", "web"):
        side.submit(available(name, env={"V": "x" * 1000}))
    set_shares(world, {"jobs": 1, "merge-bytes": 2000})
    side.merge()
    assert [decisions(world, f"default/{name}") for name in ("b", "web")] == [[], ["rejected"]]
    assert "its share of 1 jobs" in last_reason(world)


def test_large_fork_is_merged_in_several_commands() -> None:
    world = SchedulerWorld("a1", cpu=1 << 20, memory=1 << 40, pids=1 << 20)
    side = ForkedWorld(world, 1, "a1")
    for step in range(12):
        side.submit(available(replicas=200, env={f"V{number}": str(step % 10) * 4_000 for number in range(30)}))
    side.start()
    assert len(side.fork.merge_commands(0)) > 1
    side.merge()
    assert world.state.job_version(WEB) == 12
    assert world.state.store.jobs.by_id[WEB].live == 200


@pytest.mark.parametrize(
    "fields",
    [
        {"on_disconnect": "stop"},
        {"gang": True},
        {"preemptionPolicy": "PreemptLowerPriority"},
        {"kind": "system"},
        {"depends_on": ["db"]},
        {"replicas": 1001},
        {"kind": "batch", "schedule": "* * * * *"},
        {"replicas": 2, "strategy": {"canary": 1}},
        {"resources": {"requests": {"gpu": 1}}},
    ],
)
def test_features_that_need_a_quorum_are_refused_with_the_reason(fields: dict[str, Any]) -> None:
    strong = {"name": "web", "command": ["sleep", "1"], **fields}
    resolve_object(strong)
    with pytest.raises(JobFileError, match="conflicts with consistency: available, because"):
        resolve_object(strong | {"consistency": "available"})


def test_automatic_rollback_does_not_legitimise_the_edit_of_a_revoked_token() -> None:
    world = SchedulerWorld("a1")
    token = ApiToken(digest="d" * 64, name="ci", scope="submit")
    world.apply(CreateApiToken(token, world.now_ms))
    file = {"name": "web", "command": ["/bin/a"], "consistency": "available", "strategy": {"auto_rollback": True}}
    world.submit(resolve_object(file))
    world.schedule()
    world.runs(WEB_0)
    world.now_ms += 3_600_000
    side = ForkedWorld(world, 1, "a1")
    world.apply(RevokeApiToken(token.id))
    side.token = token.id
    side.submit(resolve_object(file | {"command": ["/bin/b"], "replicas": 4}))
    side.token = ""
    side.schedule()  # they never become ready
    for _ in range(3):
        side.now_ms += 3_600_000
        if step := rollout_due(side.state.store, side.now_ms, list(side.state.store.jobs.rolling))[0]:
            side.apply(step)
    side.merge()
    assert [decision for decision in decisions(world) if decision != "evicted"] == ["rejected", "rejected"]
    assert spec_of(world).replicas == 1


def test_only_a_quorum_rolls_back_to_a_strong_revision() -> None:
    world = SchedulerWorld("a1")
    file = {"name": "web", "command": ["/bin/a"], "strategy": {"auto_rollback": True}}
    world.submit(resolve_object(file))
    world.schedule()
    world.runs(WEB_0)
    world.now_ms += 3_600_000
    world.submit(resolve_object(file | {"command": ["/bin/b"], "replicas": 4, "consistency": "available"}))
    side = ForkedWorld(world, 1, "a1")
    for variant in (side, world):
        variant.schedule()  # they never become ready
        for _ in range(3):
            variant.now_ms += 3_600_000
            if step := rollout_due(variant.state.store, variant.now_ms, list(variant.state.store.jobs.rolling))[0]:
                variant.apply(step)
    assert (spec_of(side).is_available, spec_of(world).is_available) == (True, False)


def test_exit_text_from_an_agent_cannot_make_the_merge_too_large() -> None:
    world = SchedulerWorld("a1")
    side = ForkedWorld(world, 1, "a1")
    side.submit(available())
    side.start(WEB_0)
    side.ends(WEB_0, replace(STOPPED, reason="\U0001f600" * 64, detail="\U0001f600" * 1_024))
    (attempt,) = side.fork.merge_commands(world.now_ms)[0].jobs[0].attempts
    largest = replace(attempt, node="n" * 63, host_ports=(65_535,) * PORTS_MAX)
    assert 2 * AVAILABLE_REPLICAS_MAX * len(msgspec.msgpack.encode(largest)) < fork_module.MERGE_BYTES_MAX


def test_finished_batch_attempt_that_is_not_adopted_is_in_the_history() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(available(kind="batch", restart_policy=RestartPolicy.NEVER))
    side = ForkedWorld(world, 1, "a2")
    side.start(WEB_0)
    side.ends(WEB_0)
    world.schedule(absent=["a2"])
    side.merge()
    assert decisions(world) == ["evicted"]


def test_history_does_not_show_the_values_of_environment_variables() -> None:
    world = SchedulerWorld()
    side = ForkedWorld(world, 1)
    side.submit(available(env={"KEY": "hunter1"}))
    world.submit(available(env={"KEY": "hunter2"}))
    side.merge()
    (change,) = merge_history(world.state.store, WEB)[0].changes
    assert as_json(change) == {"field": "env.KEY", "before": "(hidden)", "after": "(hidden)"}


def test_later_job_of_another_kind_does_not_replace_a_service_from_another_fork() -> None:
    world = SchedulerWorld("a1", "a2")
    first, second = ForkedWorld(world, 1, "a1"), ForkedWorld(world, 2, "a2")
    first.submit(available())
    second.now_ms += 1_000
    second.submit(available(kind="batch"))
    first.merge()
    second.merge()
    assert (decisions(world), spec_of(world)) == (["applied", "rejected"], available())


def test_failures_that_a_node_retried_are_not_counted_again_by_a_merge() -> None:
    world = SchedulerWorld("a1")
    world.submit(available(kind="batch", backoff_limit=3))
    world.schedule()
    world.crashes(WEB_0, failures=2)
    side = ForkedWorld(world, 1, "a1")
    side.ends(WEB_0, STOPPED)
    side.now_ms += 5_000
    side.start(WEB_0)
    world.lose("a1")
    side.merge()
    assert decisions(world) == ["adopted"]
    progress = world.state.store.jobs.by_id[WEB].progress
    assert (progress.failures, progress.outcome) == (2, None)


def test_replacement_of_a_lost_attempt_gets_only_the_remaining_retries() -> None:
    world = SchedulerWorld("a1")
    world.submit(available(backoff_limit=3))
    world.schedule()
    world.crashes(WEB_0, failures=2)
    world.lose("a1")
    world.register("a2")
    world.schedule()
    [replacement], _ = world.state.desired_for("a2")
    assert replacement.retries == 1


@pytest.mark.parametrize("returns_to", ["fork", "quorum", "quorum that lost it"])
def test_copy_is_kept_if_its_provisional_replacement_never_started(returns_to: str) -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(available())
    world.plan(world.at(WEB_0, "a1"))
    world.runs(WEB_0)
    side = ForkedWorld(world, 1, "a2")
    side.lose("a1")
    side.start()
    if returns_to == "fork":
        side.register("a1")
        assert [bool(side.state.desired_for(node)[0]) for node in ("a1", "a2")] == [True, False]
    elif returns_to == "quorum that lost it":
        world.lose("a1")
    side.merge()
    world.register("a1")
    assert [bool(world.state.desired_for(node)[0]) for node in ("a1", "a2")] == [True, False]


def test_adopted_copy_is_kept_if_its_replacement_never_started() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(available())
    side = ForkedWorld(world, 1, "a1")
    side.start(WEB_0)
    side.merge()
    world.lose("a1")
    assert world.schedule().placed
    world.register("a1")
    assert [bool(world.state.desired_for(node)[0]) for node in ("a1", "a2")] == [True, False]


def test_fork_takes_back_no_committed_stop_order() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(available())
    world.plan(world.at(WEB_0, "a1"))
    world.runs(WEB_0)
    world.lose("a1")
    world.schedule()
    side = ForkedWorld(world, 1, "a1")
    side.register("a1")
    assert side.formatted(WEB_0).node == "a2"

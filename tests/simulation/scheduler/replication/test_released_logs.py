"""Replicas start on the directories that each release left after ``kill -9``, and end with one complete state."""

from __future__ import annotations

import json
from base64 import b64decode
from contextlib import closing
from pathlib import Path

import pytest

from chaos.simulation.cluster import SimApi
from chaos.simulation.configs import api_address
from cluster.runtime.rng import SystemRng
from raft.messages import COMMAND
from raft.storage.identity import IDENTITY_NAME
from scheduler.fsm import FSM
from scheduler.server.restore import DirectoryOwner, inspect, open_survivor, recover
from tests.support import fixtures
from tests.support.sim.replicas import NAMES, SimReplicas
from tests.support.sim.upgrades import change_rules, copy_directory, leading, profile_with, simulate, upgraded


@pytest.fixture(scope="module", params=fixtures.releases())
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict]:
    return fixtures.unpack_cluster(request.param, tmp_path_factory.mktemp("release")), fixtures.facts(request.param)


def owner_of(directory: Path) -> DirectoryOwner:
    return DirectoryOwner(directory.name, json.loads((directory / IDENTITY_NAME).read_text())["cluster"], 1 << 16)


def assert_holds_everything(state: FSM, facts: dict) -> None:
    assert {job.id: job.version for job in state.store.jobs} == {
        id: job["version"] for id, job in facts["jobs"].items()
    }
    for id, job in facts["jobs"].items():
        for expected in job["allocations"]:
            found = state.allocation(expected["id"])
            assert (found.node, found.epoch, found.attempt, found.state) == tuple(
                expected[key] for key in ("node", "epoch", "attempt", "state")
            ), expected["id"]
        rollout = state.rollout(id, state.store.jobs.history.now_us // 1000)
        assert (rollout.revision, rollout.updated) == (job["rollout"]["revision"], job["rollout"]["updated"]), id
    volumes = {f"{volume['namespace']}/{volume['name']}": volume["node"] for volume in facts["volumes"]}
    assert {row.volume: row.node for row in state.store.volumes.named} == volumes


@pytest.mark.parametrize(("leader", "has_new_rule"), [("n1", True), ("n2", False), ("n3", True)])
def test_replicas_end_with_one_state_that_has_everything(release, leader: str, has_new_rule: bool, monkeypatch) -> None:
    directory, facts = release
    if has_new_rule:
        change_rules(monkeypatch)

    async def story(bed: SimReplicas) -> None:
        bed.cluster._secrets_keys[:] = (directory / "secrets-key").read_bytes().split()
        for name in NAMES:
            copy_directory(directory / name, bed, name)
        bed.cluster.start()
        await upgraded(bed)
        assert await bed.leader() == leader
        await bed.alike()
        for name, replica in bed.cluster.live_replicas().items():
            assert_holds_everything(replica.state, facts)
            for secret, value in facts["secrets"].items():
                shown = await bed.api.request(name, f"/v1/secrets/default/{secret}/values", timeout_s=5)
                assert b64decode(shown.document["data"]["password"]).decode() == value
            for token, value in facts["token_values"].items():
                holder = SimApi(bed.api._client, {name: api_address(name)}, value)
                assert (await holder.request(name, "/v1/whoami", timeout_s=5)).document["name"] == token
            locks = (await bed.api.request(name, "/v1/locks", timeout_s=5)).document["locks"]
            assert [lock["token"] for lock in locks] == [lock["token"] for lock in facts["locks"]]
            if not has_new_rule:
                events = map(json.loads, replica.replication.event_broker.after(0, 1 << 20)[2].splitlines())
                assert {(event["index"], event["k"]) for event in facts["events"]} <= {
                    (event["index"], event["k"]) for event in events
                }

    settings = {"cluster.name": owner_of(directory / "n1").cluster, **leading(leader)}
    simulate(story, profile_with(agents=0), settings)


def test_changed_rule_would_split_replicas_that_each_applied_their_own_tail(release, monkeypatch) -> None:
    """Otherwise the test above would prove nothing."""
    directory, facts = release
    change_rules(monkeypatch)
    digests = set()
    for name in NAMES:
        store, _ = open_survivor(directory / name, owner_of(directory / name), SystemRng())
        with closing(store):
            state, snapshot = FSM(), store.recovered.snapshot
            if snapshot is not None:
                state.restore(snapshot.index, snapshot.term, store.snapshots.chunks(snapshot))
            for entry in store.recovered.entries:
                if entry.kind == COMMAND and entry.index > state.index:
                    state.apply(entry.index, entry.term, entry.data)
        digests.add(state.digest())
        with pytest.raises(AssertionError):
            assert_holds_everything(state, facts)
    assert len(digests) == len(NAMES)


@pytest.mark.parametrize("version", fixtures.releases())
def test_one_replica_of_a_release_recovers_the_cluster(version: str, tmp_path: Path, monkeypatch) -> None:
    change_rules(monkeypatch)
    directory = fixtures.unpack_cluster(version, tmp_path) / "n3"
    store, previous = open_survivor(directory, owner_of(directory), SystemRng())
    with closing(store):
        recover(store, previous, owner_of(directory), 1 << 50)
    assert_holds_everything(inspect(max(directory.glob("snap-*.snap")))[1], fixtures.facts(version))


@pytest.mark.parametrize("version", fixtures.releases())
def test_backup_of_a_release_has_everything(version: str) -> None:
    assert_holds_everything(
        inspect(fixtures.RELEASES / version / "backup.skerry")[1], fixtures.facts(version)["backup"]
    )

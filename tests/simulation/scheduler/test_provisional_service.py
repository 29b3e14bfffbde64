"""Tokens, restarts and disk faults on a simulated replica that has no quorum."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Iterator
from itertools import count
from typing import Any

import msgspec
import pytest
import structlog

from chaos.checkers import CHECKERS
from chaos.simulation.mutations import apply_mutations
from chaos.simulation.net.links import CUT
from chaos.simulation.os.disk import FaultyDisk
from chaos.simulation.world import World
from chaos.trace.events import trace_of
from cluster.trace_codes import NoteCode
from scheduler.provisional.fork import Fork
from scheduler.provisional.journal import FILE_NAME
from scheduler.server.server import Replica
from testbed.sim.settings import config_of, quiet
from tests.support.sim import cluster as sim
from tests.support.sim import nodes
from tests.support.sim.cluster import SimCluster


class Split(SimCluster):
    """A cluster with one node, whose replica n3 can be cut off together with that node."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
        self.live: dict[str, Replica] = {}
        self._numbers = count()
        monkeypatch.setattr(sim, "_replica", self._replica)
        super().__init__(world, 1)
        self.call("GET", "/v1/jobs")

    async def _replica(self, machine: Any) -> None:
        config = config_of(machine.machine.name)
        replica = self.live[config.replica.id] = Replica(config, structlog.get_logger(), host=machine)
        await replica.run()

    @property
    def disk(self) -> FaultyDisk:
        return self.world.hosts["n3"].disks.handle("data")

    def cut(self) -> None:
        self.world.run_for(0.5)
        pairs = [pair for a in ("n3", "a1") for b in ("n1", "n2") for pair in ((a, b), (b, a))]
        self.world.network.impair("split", pairs, CUT)

    def restart(self) -> None:
        self.replicas["n3"].crash()
        self.replicas["n3"] = self.world.hosts["n3"].spawn("replica", self._replica)
        self.world.run_for(0.5)

    def ask(self, path: str, body: Any = None, *, token: str = "t", via: str = "n3") -> dict[str, Any]:
        """Make one request, and return the response or the problem."""
        found = []

        async def call(machine: Any) -> None:
            method, data = ("GET", None) if body is None else ("POST", msgspec.json.encode(body))
            async with machine.network.client(connections_max=1, reuse=False) as client:
                headers = {"Authorization": f"Bearer {token}"}
                found.append(await client.call(f"{via}:7200", method, path, headers=headers, body=data))

        async def ended(process: Any) -> None:
            await asyncio.wait_for(process.exited, 60)

        self.world.run(ended(self.caller.spawn("caller", call)))
        return msgspec.json.decode(found[0].body, type=dict[str, Any])

    def run(self, name: str, token: str = "t", **fields: Any) -> dict[str, Any]:
        job = {"name": name, "command": ["/bin/sleep", "1000"], "consistency": "available", **fields}
        return self.ask("/v1/jobs", {"job": job, "request_id": f"q{next(self._numbers)}"}, token=token)

    def token(self, **fields: Any) -> dict[str, Any]:
        return self.ask("/v1/tokens", {"name": "ci", "scope": "submit", "permissions": ["host-network"], **fields})

    def revoke(self, token: dict[str, Any]) -> None:
        self.until(lambda: "index" in self.ask(f"/v1/tokens/{token['id']}/revoke", {}, via="n1"))

    def merge(self) -> None:
        self.heal()
        self.until(lambda: self.live["n3"].sessions.fork_service.fork is None)

    def jobs_running(self) -> list[str]:
        return [allocation.removeprefix("default/")[:-2] for allocation, _, _ in self.running()]


@pytest.fixture
def split(monkeypatch: pytest.MonkeyPatch) -> Iterator[Split]:
    with quiet(), World(1) as world:
        yield Split(world, monkeypatch)


def test_unconfirmed_token_keeps_its_limits_and_commits_nothing_once_revoked(split: Split) -> None:
    good, revoked, other, expired = split.token(), split.token(), split.token(namespaces=["x"]), split.token(ttl_s=1)
    secret = {"KEY": {"secretKeyRef": {"name": "db", "key": "k"}}}
    split.run("private", replicas=0, env=secret)
    split.cut()
    split.revoke(revoked)
    assert split.run("good", good["token"])["provisional"]
    assert split.run("bad", revoked["token"])["provisional"]
    refused = [
        split.run("web", other["token"]),
        split.run("web", expired["token"]),
        split.run("web", good["token"], env=secret),
        split.run("private", good["token"]),
        split.ask("/v1/jobs/default/private/scale", {"replicas": 1, "request_id": "s"}, token=good["token"]),
        split.run("web", good["token"], consistency="strong"),
        split.ask("/v1/jobs/default/bad/recover", {"edit": "0", "request_id": "r"}, token=good["token"]),
    ]
    assert [refusal["code"] for refusal in refused] == [
        "forbidden",
        "unauthorized",
        *["forbidden"] * 3,
        *["no-quorum"] * 2,
    ]
    assert split.ask("/v1/jobs/default/private/stop", {"request_id": "s"}, token=good["token"])["provisional"]
    assert split.ask("/v1/catalog")["committed_index"] == split.live["n3"].state.index
    split.restart()
    assert split.run("later", good["token"])["provisional"], "the fork still knows the token"
    split.until(lambda: split.jobs_running() == ["bad", "good", "later"])
    split.merge()
    split.until(lambda: split.jobs_running() == ["good", "later"])
    assert split.ask("/v1/jobs/default/bad")["code"] == "no-such-job"


def test_restart_without_a_quorum_revives_no_token_or_job_from_the_snapshot(split: Split) -> None:
    token, replica = split.token(), split.live["n3"]
    split.run("old")
    split.until(split.running)
    split.world.run(replica.replication.driver.snapshot(replica.state.index, timeout_s=5))[1].close()
    split.revoke(token)
    split.call("POST", "/v1/jobs/default/old/stop")
    split.until(lambda: not split.running())
    split.cut()
    split.restart()
    assert "revoked" in split.run("bad", token["token"]).get("detail", "")
    split.run("new")
    split.until(split.running)
    split.world.run_for(3)
    assert split.jobs_running() == ["new"]


def test_restart_without_a_quorum_serves_no_stale_read_to_a_token_that_the_log_revokes(split: Split) -> None:
    revoked, kept, replica = split.token(), split.token(name="kept"), split.live["n3"]
    split.world.run(replica.replication.driver.snapshot(replica.state.index, timeout_s=5))[1].close()
    split.revoke(revoked)
    split.world.run_for(0.5)
    split.cut()
    split.restart()
    assert split.ask("/v1/jobs?stale=true", token=revoked["token"]).get("status") == 401
    assert split.ask("/v1/jobs?stale=true", token=kept["token"])["jobs"] == []


def test_failing_disk_acknowledges_nothing_and_leaves_no_partial_file(split: Split) -> None:
    split.run("web", replicas=0)
    split.cut()
    split.until(lambda: split.live["n3"].sessions.fork_service.is_active)
    names = split.disk.names()
    split.disk.fail("write", errno.ENOSPC)
    assert split.run("first")["outcome"] == "unknown"
    assert split.disk.names() == names
    assert "cannot be written" in split.live["n3"].sessions.fork_service.alert
    assert split.run("second")["provisional"]
    split.merge()
    assert [job["job"] for job in split.ask("/v1/jobs")["jobs"]] == ["default/second", "default/web"]


@pytest.mark.parametrize("damage", ["checksum", "command", "checkpoint"])
@pytest.mark.parametrize("has_quorum", [False, True])
@pytest.mark.slow_combinations
def test_damaged_journal_keeps_its_intact_work_even_after_another_restart(
    split: Split, damage: str, has_quorum: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    split.cut()
    for name in ("before", "unlucky", "after"):
        split.run(name)
    split.until(lambda: len(split.running()) == 3)
    kept = [attempt for attempt in split.running() if damage == "checkpoint" or "unlucky" not in attempt[0]]
    apply = Fork.apply

    def fail_halfway(fork: Fork, entry: Any) -> Any:
        result = apply(fork, entry)
        assert not fork.is_available("default/unlucky")
        return result

    if damage == "command":
        monkeypatch.setattr(Fork, "apply", fail_halfway)
    else:
        split.disk.rot(FILE_NAME, 20 if damage == "checkpoint" else split.disk.durable(FILE_NAME).index(b"unlucky"))
    split.restart()
    assert "damaged" in split.live["n3"].sessions.fork_service.alert
    split.restart()
    if not has_quorum:
        split.world.run_for(10)
        assert len(split.running()) == 3
    split.heal()
    split.world.run_for(20)
    assert [attempt[0] for attempt in split.running()] == [attempt[0] for attempt in kept]
    if has_quorum or damage != "checkpoint":  # otherwise the node's registration is lost too
        assert split.running() == kept, "nothing restarts"
    assert [job["state"] for job in split.ask("/v1/jobs", via="n1")["jobs"]] == ["running"] * len(kept)


def test_edit_without_its_checkpoint_does_not_overwrite_a_committed_one(split: Split) -> None:
    split.run("web", replicas=0)
    split.cut()
    split.run("web", replicas=2)
    split.until(
        lambda: "index" in split.ask("/v1/jobs/default/web/scale", {"replicas": 1, "request_id": "s"}, via="n1")
    )
    split.disk.rot(FILE_NAME, 20)
    split.restart()
    split.heal()
    split.world.run_for(20)
    assert split.ask("/v1/jobs/default/web")["replicas"] == 1
    assert "conflict" in str(split.ask("/v1/jobs/default/web/history")["merges"])


def remove_replica_with_active_fork(split: Split) -> None:
    replica = split.live["n3"]
    split.run("web", replicas=0)
    split.ask("/v1/members/transfer", {"to": "n1"}, via="n1")
    split.world.run_for(1)
    # In a one-way partition, n3 cannot confirm a quorum, but it still receives the leader's entries.
    split.world.network.impair("split", [("n3", "n1"), ("n3", "n2")], CUT)
    split.until(lambda: replica.sessions.fork_service.is_active)
    assert "index" in split.ask("/v1/members/n3/remove", {}, via="n1")
    split.until(lambda: "n3" not in replica.replication.roster.joined())


def test_active_fork_refuses_edits_once_the_replica_learns_of_its_removal(split: Split) -> None:
    remove_replica_with_active_fork(split)
    responses = [
        split.run("new"),
        split.ask("/v1/jobs/default/web/scale", {"replicas": 1, "request_id": "scale"}),
        split.ask("/v1/jobs/default/web/stop", {"request_id": "stop"}),
    ]

    assert [response.get("code") for response in responses] == ["no-quorum"] * 3
    assert all("is being removed" in response["detail"] for response in responses)


def test_edit_that_a_removed_replica_accepts_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    with apply_mutations(["removed-replica-accepts-edits"]), quiet(), World(1) as world:
        split = Split(world, monkeypatch)
        remove_replica_with_active_fork(split)
        client = nodes.trace_of(split.caller, "client")
        client.emit("op", ph="invoke", id="stop", client="client", op="stop", key="default/web", value={})
        assert split.ask("/v1/jobs/default/web/stop", {"request_id": "stop"})["provisional"]
        client.emit("note", code=NoteCode.SETTLED, text="")
        assert CHECKERS["edit-decided-once"](trace_of(world.recording.records_by_process)).ok is False

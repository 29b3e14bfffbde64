"""Replicas that restart with new rules keep every write and workload, whatever happens during the upgrade."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from chaos.simulation.configs import DATA
from chaos.simulation.mutations import apply_mutations
from chaos.simulation.os.disk import read_file
from cluster import compatibility
from cluster.errors import SkerryError
from raft.storage.log_store import PROBE_NAME
from scheduler.replication.idle_snapshots import IDLE_S
from tests.support.sim.replicas import NAMES, SimReplicas
from tests.support.sim.upgrades import change_rules, leading, profile_with, simulate, upgraded, violations

PROFILE = profile_with(agents=2)
JOBS = ("first", "second", "third")


async def fill(bed: SimReplicas) -> None:
    """Start a cluster with three services. n1 has a snapshot after the first, n2 after the second, and n3 none."""
    bed.cluster.start()
    await bed.leader()
    for number, (name, replica) in enumerate(zip(JOBS, NAMES, strict=True), 1):
        job = {"name": name, "replicas": 2, "command": ["/bin/sleep", "1000000"]}
        job["resources"] = {"requests": {"cpu": "10m", "memory": "1Mi"}}
        response = await bed.api.request(replica, "/v1/jobs", body={"job": job, "request_id": name}, timeout_s=5)
        assert response.status == 200, response.document
        await bed.until(lambda number=number: len(workloads(bed)) == 2 * number)
        await asyncio.sleep(1)  # for the reports
        if replica != "n3":
            await bed.cluster.live_replicas()[replica].replication.idle_snapshots.take()


def workloads(bed: SimReplicas) -> list[tuple[str, str, int]]:
    return sorted((name, *attempt) for name, node in bed.cluster.nodes.items() for attempt in node.running())


def events(bed: SimReplicas, name: str) -> list[bytes]:
    return bed.cluster.live_replicas()[name].replication.event_broker.after(0, 1 << 20)[2].splitlines()


def files(bed: SimReplicas, name: str) -> dict[str, bytes | None]:
    disk = bed.world.hosts[name].disks.handle(DATA).copy()
    return {file: read_file(disk, file) for file in disk.names()}


def restart(bed: SimReplicas, between, names: tuple[str, ...] = NAMES) -> None:
    for name in NAMES:
        bed.cluster.crash(name)
    between()
    for name in names:
        bed.cluster.boot(name)


async def assert_nothing_is_lost(bed: SimReplicas, running: list[tuple[str, str, int]]) -> None:
    await upgraded(bed)
    await bed.until(lambda: sum(len(view.sessions) for view in bed.cluster.views(NAMES)) == 2)
    assert await bed.submit("after", await bed.leader(), timeout_s=10)
    await asyncio.sleep(1)  # for any stop order
    await bed.alike()
    assert workloads(bed) == running
    assert sum(len(node.started()) for node in bed.cluster.nodes.values()) == len(running)
    for view in bed.cluster.views(NAMES):
        assigned = [
            (node, one.allocation, one.epoch) for node in bed.cluster.nodes for one in view.state.desired_for(node)[0]
        ]
        assert sorted(assigned) == running
        assert not view.state.store.nodes.lost


def upgrade_with_a_crash(monkeypatch: pytest.MonkeyPatch, victims: tuple[str, ...], step: int, kill: str) -> bool:
    """Kill the victims at the first one's `step`-th change to its disk. Return whether the upgrade has that many."""
    steps, was_killed = count(1), False

    async def story(bed: SimReplicas) -> None:
        def observe(operation: str, file: str) -> None:
            nonlocal was_killed
            if operation not in ("read", "open") and file != PROBE_NAME and next(steps) == step:
                was_killed = True
                for name in victims:
                    getattr(bed.cluster, kill)(name)

        def has_ended() -> bool:
            replica = bed.cluster.live_replicas().get(victims[0])
            latest = replica and replica.replication.driver.core.snapshot
            return was_killed or (latest and latest.index > last_index)

        await fill(bed)
        running, last_index = workloads(bed), max(view.durable_index for view in bed.cluster.views(NAMES))
        restart(bed, lambda: change_rules(patches))
        observers = bed.world.hosts[victims[0]].disks.observers
        observers.append(observe)
        await bed.until(has_ended)  # the last step replaces the old snapshot
        observers.remove(observe)
        for name in victims:
            bed.cluster.boot(name)
        await assert_nothing_is_lost(bed, running)

    with monkeypatch.context() as patches:
        assert violations(simulate(story, PROFILE, leading("n1"))) == {}, f"step {step}"
    return was_killed


def test_upgrade_survives_a_crash_of_its_leader_at_some_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    assert all(upgrade_with_a_crash(monkeypatch, ("n1",), step, "crash") for step in (4, 11, 18))


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("victims", "kill"),
    [(("n1",), "crash"), (("n3",), "crash"), (NAMES, "power_off")],
    ids=["leader", "follower", "all"],
)
def test_upgrade_survives_a_crash_at_every_step(victims: tuple[str, ...], kill: str, monkeypatch) -> None:
    last = next(step for step in count(1) if not upgrade_with_a_crash(monkeypatch, victims, step, kill))
    assert last > 15, "the state must take several entries"


def test_replica_that_missed_two_upgrades_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(bed: SimReplicas) -> None:
        await fill(bed)
        running = workloads(bed)
        for _ in range(2):  # without a snapshot in between, so the second leader replays the first upgrade
            restart(bed, lambda: change_rules(monkeypatch), ("n1", "n2"))
            await upgraded(bed, ("n1", "n2"))
            assert await bed.submit(f"under-{compatibility.RULES}", "n2", timeout_s=10)
        bed.cluster.boot("n3")
        await assert_nothing_is_lost(bed, running)
        assert all(bed.has_group("n3", f"under-{compatibility.RULES - back}") for back in range(2))

    assert violations(simulate(story, PROFILE, leading("n1"))) == {}


def test_requests_during_an_upgrade_never_see_or_change_the_old_state(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(bed: SimReplicas) -> None:
        async def client(name: str) -> None:
            for number in count():
                if await bed.submit(f"{name}-{number}", name):
                    acknowledged.append(f"{name}-{number}")
                    return

        async def reader(name: str) -> None:
            while (response := await bed.api.request(name, "/v1/jobs/default/third", timeout_s=30)).status != 200:
                assert response.status == 503, response.document

        acknowledged: list[str] = []
        await fill(bed)
        restart(bed, lambda: change_rules(monkeypatch))
        for name in NAMES:
            bed.world.hosts[name].storage.extra_ns = 40_000_000
        await asyncio.sleep(0.3)
        await asyncio.gather(*map(client, NAMES), *map(reader, NAMES))
        await bed.alike()
        assert all(bed.has_group(name, job) for name in NAMES for job in acknowledged)

    assert violations(simulate(story, PROFILE, leading("n1"))) == {}


def test_replicas_that_keep_their_own_states_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(bed: SimReplicas) -> None:
        await fill(bed)
        restart(bed, lambda: change_rules(monkeypatch))
        await upgraded(bed)

    with apply_mutations(["upgrade-keeps-own-state"]):
        assert "upgrade-agreement" in violations(simulate(story, PROFILE, leading("n1")))


@pytest.mark.parametrize(("is_idle", "code"), [(False, "command-too-new"), (True, "snapshot-too-new")])
def test_log_of_a_newer_version_is_refused_unchanged(is_idle: bool, code: str, monkeypatch) -> None:
    async def story(bed: SimReplicas) -> None:
        await fill(bed)
        await asyncio.sleep(is_idle * 3 * IDLE_S)
        restart(bed, lambda: monkeypatch.setattr(compatibility, "RULES", compatibility.RULES - 1), ())
        before = files(bed, "n1")
        bed.cluster.boot("n1")
        await bed.until(lambda: bed.cluster.unexpected_exits)
        error = bed.cluster.unexpected_exits.pop().error
        assert isinstance(error, SkerryError)
        assert (error.code, files(bed, "n1")) == (code, before)

    simulate(story, PROFILE, {} if not is_idle else {"raft.snapshot_catchup_entries": 0})


@pytest.mark.parametrize("ending", ["stop", "idle"])
def test_tail_is_empty_after_a_shutdown_or_an_idle_time_and_events_are_kept(ending: str) -> None:
    async def story(bed: SimReplicas) -> None:
        await fill(bed)
        index, before = bed.cluster.live_replicas()["n3"].state.index, events(bed, "n3")
        if ending == "stop":
            bed.cluster.stop("n3")
            await bed.until(lambda: "n3" not in bed.cluster.live_replicas())
        else:
            await asyncio.sleep(3 * IDLE_S)
        restart(bed, lambda: None, ("n3",))  # alone, so it cannot learn that any entry is committed
        await bed.until(lambda: "n3" in bed.cluster.live_replicas())
        assert bed.cluster.live_replicas()["n3"].state.index >= index
        assert before
        assert events(bed, "n3")[: len(before)] == before

    simulate(story, PROFILE, leading("n1"))

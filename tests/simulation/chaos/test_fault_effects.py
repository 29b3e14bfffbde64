"""Measure the effect of every fault in the registry on the `sim` backend.

Network faults must meet the same expectations as on the live backends. The others are injected into a running cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any

import pytest

from chaos.backends.protocols import Api, Backend, NoResponse, NotSent
from chaos.faults.engine import Engine
from chaos.faults.registry import FAULTS
from chaos.scenario.cluster_status import StatusReader
from chaos.scenario.schema import parse_scenario
from chaos.sim.backend import SimLinks, sim_backend
from chaos.sim.cluster import SimApi, SimCluster
from chaos.sim.configs import API_TOKEN, DATA, TRACE, api_address
from chaos.sim.logs import quiet_log
from chaos.sim.net.network import RTO_FIRST_NS
from chaos.sim.node import AGENT_DIRECTORY
from chaos.sim.os.disk import FaultyDisk, read_file, replace_file
from chaos.sim.os.syscalls import CRASH_POINTS
from chaos.sim.sandboxer import SANDBOXER_DIRECTORY
from chaos.sim.scenarios import scenario_profile
from chaos.sim.world import ProcessHost, SimHost, World
from chaos.trace.coverage import COVERAGE_POINTS
from chaos.trace.events import trace_of
from skerry.base.effects import LinkEffect, Pair
from tests.support.faults.network_effects import MEASUREMENTS, measure, network_faults
from tests.support.faults.probes import PORT, REPLICAS, FixedRoles, ProbedNetwork, scheduled
from tests.support.polling import eventually


def simulate(replicas: int, test: Callable[[SimCluster, ProcessHost, Any], Awaitable[None]]) -> None:
    """Run `test` on a client machine, next to the machines of a cluster that has not been started."""
    scenario = parse_scenario(f'name = "x"\nduration = "1s"\n[cluster]\nreplicas = {replicas}\nagents = 1', "x.toml")
    with quiet_log(), World(1) as world:

        async def main(machine: ProcessHost) -> None:
            tracer = machine.tracer("client", TRACE, roll_bytes=1 << 30, heartbeat_sample=0, meta={})
            await test(SimCluster(world, scenario_profile(scenario, 1, "direct"), tracer), machine, tracer)

        async def harness() -> None:
            await world.host("client").spawn("test", main).exited

        world.run(harness())


# -- network faults -----------------------------------------------------------------------------


class SimulatedNetwork(ProbedNetwork):
    slack_s = 0.002

    def __init__(self, world: World, backend: Backend) -> None:
        super().__init__(backend)
        self._world = world

    def now_s(self) -> float:
        return self._world.now_ns / 1e9

    async def on(self, node: str, action: Callable[[], Awaitable[Any]]) -> Any:
        done = asyncio.get_running_loop().create_future()

        async def main(_: ProcessHost) -> None:
            with contextlib.suppress(asyncio.InvalidStateError):  # the caller timed out
                try:
                    done.set_result(await action())
                except OSError as error:
                    done.set_exception(error)
            await asyncio.Event().wait()  # the socket lives as long as its process

        self._world.hosts[node].spawn("probe", main)
        return await done

    def listen_address(self, replica: str) -> tuple[str, int]:
        return replica, PORT

    async def loss_rate(self, pair: Pair, packets: int) -> float:
        """Count the messages that needed a retransmission. The simulator has no datagrams."""
        return sum([(await self.delays([pair]))[pair] >= RTO_FIRST_NS / 1e9 for _ in range(packets)]) / packets


def measure_network_fault(fault: str) -> None:
    async def test(cluster: SimCluster, _: ProcessHost, tracer: Any) -> None:
        network = SimulatedNetwork(cluster.world, sim_backend(cluster, FixedRoles(), tracer))
        await network.listen()
        await measure(network, fault)

    simulate(len(REPLICAS), test)


@pytest.mark.parametrize("fault", network_faults("sim"))
def test_network_fault_has_its_effect(fault: str) -> None:
    measure_network_fault(fault)


@pytest.mark.parametrize(
    ("fault", "distort"),
    [
        ("cut", lambda pairs, effect: ([(b, a) for a, b in pairs], effect)),
        ("cut", lambda pairs, effect: ([*pairs, *((b, a) for a, b in pairs)], effect)),
        ("delay", lambda pairs, effect: ([*pairs, *((b, a) for a, b in pairs)], effect)),
        ("delay", lambda pairs, effect: (pairs, LinkEffect(latency_ms=2 * effect.latency_ms))),
        ("jitter", lambda pairs, effect: (pairs, LinkEffect(latency_ms=effect.latency_ms + 30, jitter_ms=30))),
        ("loss", lambda pairs, effect: (pairs, LinkEffect(loss=effect.loss / 2))),
        ("bandwidth", lambda pairs, effect: (pairs, LinkEffect(bytes_per_s=2 * effect.bytes_per_s))),
        ("reset", lambda pairs, effect: (pairs, LinkEffect(cut=True))),
        ("flap", lambda pairs, effect: (pairs, LinkEffect())),
    ],
)
def test_measurement_rejects_a_wrong_effect(fault: str, distort: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    impair = SimLinks.impair
    monkeypatch.setattr(SimLinks, "impair", lambda self, id, *rest: impair(self, id, *distort(*rest)))
    with pytest.raises((AssertionError, TimeoutError)):
        measure_network_fault(fault)


def test_fault_without_a_measurement_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(MEASUREMENTS, "ring")
    with pytest.raises(AssertionError, match="ring claims the sim backend, but has no measurement"):
        measure_network_fault("ring")


def test_the_simulator_supports_every_fault() -> None:
    assert [name for name, spec in FAULTS.items() if "sim" not in spec.backends] == []


# -- all other faults ---------------------------------------------------------------------------


class Lab:
    """A healthy cluster of three replicas and the agent a1, which runs one workload."""

    def __init__(self, cluster: SimCluster, api: Api, tracer: Any, fault: str) -> None:
        self.cluster = cluster
        self.api = api
        self.status = StatusReader(api)
        self.node = cluster.nodes["a1"]
        self.leader = ""
        self._nemesis = Engine(sim_backend(cluster, api, tracer), self.status, Random(1), "run")
        self._fault = fault
        self._numbers = count()

    async def start(self) -> None:
        self.cluster.start()
        await eventually(self.cluster.leader, "a leader")
        self.leader = self.cluster.leader() or ""
        await self.submit(replicas=1)
        await eventually(self.node.running, "the workload")

    @contextlib.asynccontextmanager
    async def fault(self, parameters: str = 'target = "leader"') -> AsyncIterator[None]:
        step = scheduled(f'fault = "{self._fault}"; {parameters}')
        await self._nemesis.inject(step)
        yield
        await self._nemesis.heal(step.id)

    def host(self, name: str = "") -> SimHost:
        return self.cluster.world.hosts[name or self.leader]

    async def submit(self, *, replicas: int = 0, timeout_s: float = 30.0) -> float:
        """Submit a job to the leader, and return how many seconds that took."""
        name, began_s = f"job{next(self._numbers)}", asyncio.get_running_loop().time()
        job = {"name": name, "kind": "service", "replicas": replicas, "command": ["sleep", "3600"]}
        body = {"job": job, "request_id": name}
        response = await self.api.request(self.leader, "/v1/jobs", body=body, timeout_s=timeout_s)
        assert response.status < 300, response.document
        return asyncio.get_running_loop().time() - began_s

    async def port(self, replica: str = "") -> str:
        """Return what a new connection finds at a replica's API port: "open", "refused" or "silent"."""
        try:
            await self.api.request(replica or self.leader, "/v1/status", timeout_s=3.0)
        except NotSent:
            return "refused"
        except NoResponse:
            return "silent"
        return "open"

    async def recovers(self) -> None:
        await asyncio.sleep(5)
        assert await self.status.steady() is not None

    def scratch(self, name: str = "") -> FaultyDisk:
        """Open a directory on a machine's disk, as another process on it would."""
        process = self.host(name).spawn("probe", lambda _: asyncio.Event().wait())
        return process.machine.disk("/scratch")

    def write_unsynced(self, name: str) -> None:
        disk = self.scratch(name)
        replace_file(disk, "file", b"synced")
        disk.open("file").write_at(6, b" and not")

    def lost_unsynced(self, name: str) -> bool:
        return {b"synced": True, b"synced and not": False}[read_file(self.scratch(name), "file") or b""]

    def running_parts(self) -> set[str]:
        """Return which of the node's agent, sandboxer and workload are running."""
        agent, sandboxer = self.node.agent, self.node.sandboxer
        alive = {"agent": agent and agent.alive, "sandboxer": sandboxer and sandboxer.process.alive}
        return {part for part, running in (alive | {"workload": self.node.running()}).items() if running}


ON_AGENT = 'target = "agent:a1"'
ALL_PARTS = {"agent", "sandboxer", "workload"}


async def replica_exits(lab: Lab, *, graceful: bool) -> None:
    process = lab.cluster.process(lab.leader)
    assert process is not None
    lab.write_unsynced(lab.leader)
    async with lab.fault():
        await asyncio.sleep(5)
        assert await lab.port() == "refused"
        assert process.task.done() == graceful, "only a graceful shutdown runs the replica to its end"
    await lab.recovers()
    assert not lab.lost_unsynced(lab.leader)


async def replica_freezes(lab: Lab, *, whole_machine: bool) -> None:
    process, host = lab.cluster.process(lab.leader), lab.host()
    neighbour = host.spawn("probe", lambda _: asyncio.sleep(1))
    async with lab.fault():
        began_ns = host.clock.now_ns()
        assert await lab.port() == "silent"
        assert neighbour.alive == whole_machine, "the neighbour exits unless it is frozen too"
        assert host.clock.now_ns() - began_ns >= 3e9
    await lab.recovers()
    assert lab.cluster.process(lab.leader) is process


async def node_loses(lab: Lab, lost: set[str], *, identity: bool = False) -> None:
    lab.write_unsynced("a1")
    async with lab.fault(ON_AGENT):
        await asyncio.sleep(0.000_1 if lost == {"sandboxer"} else 1)  # an agent replaces its sandboxer at once
        assert ALL_PARTS - lab.running_parts() == lost
        kept = {AGENT_DIRECTORY, SANDBOXER_DIRECTORY} & set(lab.host("a1").disks.names())
        assert len(kept) == (0 if identity else 2)
    await eventually(lambda: lab.running_parts() >= {"agent", "sandboxer"}, "the node to start")
    assert lab.lost_unsynced("a1") == ("workload" in lost)


async def sandboxer_dies_in_the_next_launch(lab: Lab) -> None:
    for point in range(len(CRASH_POINTS) - 1):  # the last one is in a workload's exit
        await eventually(lambda: lab.running_parts() == ALL_PARTS, "the node to run")
        sandboxer = lab.node.sandboxer
        assert sandboxer is not None
        async with lab.fault(f"{ON_AGENT}; point = {point}"):
            await asyncio.sleep(2)
            assert sandboxer.process.alive
            await lab.submit(replicas=1)
            await eventually(lambda old=sandboxer: not old.process.alive, "the sandboxer to die")
        await asyncio.sleep(5)


async def capacity_changes(lab: Lab) -> None:
    async with lab.fault(f"{ON_AGENT}; cpu = 1234"):
        await eventually(lambda: "agent" not in lab.running_parts(), "the agent to stop")
    await lab.recovers()
    nodes = await lab.status.get("/v1/nodes")
    assert nodes is not None
    assert nodes["nodes"][0]["capacity"]["cpu_millicores"] == 1234


async def power_fails(lab: Lab, *, everywhere: bool) -> None:
    victims = set(lab.cluster.replicas) if everywhere else {lab.leader}
    for name in lab.cluster.replicas:
        lab.write_unsynced(name)
    async with lab.fault("" if everywhere else 'target = "leader"'):
        assert {name for name in lab.cluster.replicas if await lab.port(name) == "silent"} == victims
    await lab.recovers()
    assert {name for name in lab.cluster.replicas if lab.lost_unsynced(name)} == victims


async def clocks_change(lab: Lab, parameter: str, *, wall_s: float, monotonic_s: float, healing_s: float) -> None:
    """Compare the leader's clocks with true time: over ten seconds with the fault, and ten more without it."""

    def leads() -> list[float]:
        true, clock = lab.cluster.world.clock, lab.host().clock
        return [(clock.wall_ns() - true.wall_ns()) / 1e9, (clock.now_ns() - true.now_ns()) / 1e9]

    wall, monotonic = leads()
    async with lab.fault(f'target = "leader"; {parameter}'):
        await asyncio.sleep(10)
        assert leads() == pytest.approx([wall + wall_s, monotonic + monotonic_s], abs=0.001, rel=0)
    await asyncio.sleep(10)
    assert leads() == pytest.approx([wall + wall_s + healing_s, monotonic + monotonic_s], abs=0.001, rel=0)


async def writes_slow_down(lab: Lab) -> None:
    async with lab.fault('target = "replicas"; latency = "40ms"'):
        assert 0.04 <= await lab.submit() <= 0.13
    await asyncio.sleep(1)
    assert await lab.submit() < 0.02


async def writes_hang(lab: Lab) -> None:
    async with lab.fault('target = "replicas"'):
        write = asyncio.create_task(lab.submit())
        await asyncio.sleep(0.1)
        assert not write.done()
    assert await write < 0.12


async def files_cannot_grow(lab: Lab) -> None:
    disk = lab.scratch()
    async with lab.fault():
        with pytest.raises(OSError, match="No space") as raised:
            replace_file(disk, "file", b"data")
        assert raised.value.errno == errno.ENOSPC
    replace_file(disk, "file", b"data")


async def replica_exits_on_its_next_write(lab: Lab) -> None:
    process = lab.cluster.process(lab.leader)
    assert process is not None
    async with lab.fault():
        with contextlib.suppress(NoResponse, AssertionError):
            await lab.submit(timeout_s=1)
        await eventually(lambda: not process.alive, "the replica to exit")
        assert "Input/output error" in repr(process.exited.exception())
    await lab.recovers()


async def journal_fails_once(lab: Lab) -> None:
    disk = lab.host("a1").disks.handle(SANDBOXER_DIRECTORY)
    async with lab.fault(ON_AGENT):
        with pytest.raises(OSError, match="Input/output error"):
            replace_file(disk, "probe", b"data")
        replace_file(disk, "probe", b"data")


def durable_files(lab: Lab) -> dict[str, bytes]:
    disk = lab.host().disks.handle(DATA)
    return {name: disk.durable(name) for name in disk.stored()}


async def one_bit_flips(lab: Lab) -> None:
    for _ in range(40):
        await lab.submit()
    await asyncio.sleep(0.1)
    before = durable_files(lab)
    async with lab.fault():
        after = durable_files(lab)
        flipped = {name: (int.from_bytes(before[name]) ^ int.from_bytes(after[name])).bit_count() for name in before}
        assert [(name[-4:], bits) for name, bits in flipped.items() if bits] == [(".seg", 1)]
        assert await lab.port() == "silent"


async def data_is_erased(lab: Lab) -> None:
    replace_file(lab.host().disks.handle(DATA), "marker", b"data")
    async with lab.fault():
        assert DATA not in lab.host().disks.names()
        assert await lab.port() == "silent"
    await eventually(lambda: DATA in lab.host().disks.names(), "the replica to start")
    assert "marker" not in durable_files(lab)


async def successor_loses_power(lab: Lab) -> None:
    loop = asyncio.get_running_loop()
    async with lab.fault('after = "300ms"'):
        await eventually(lambda: lab.cluster.leader() not in (None, lab.leader), "a successor")
        successor, elected_s = lab.cluster.leader() or "", loop.time()
        await eventually(lambda: not lab.host(successor).powered, "the successor to lose power")
        assert loop.time() - elected_s == pytest.approx(0.3, abs=0.02)
        await eventually(lab.cluster.leader, "a third leader, which needs the first one's vote")
    await lab.recovers()


async def leader_is_isolated_in_a_transfer(lab: Lab) -> None:
    def terms() -> dict[str, int]:
        return {view.name: view.term for view in lab.cluster.views(lab.cluster.replicas)}

    term = terms()[lab.leader]
    async with lab.fault(""):
        await asyncio.sleep(0.05)  # less than any election timeout
        assert max(terms().values()) == term + 1, "the transfer started a campaign"
        await asyncio.sleep(3)
        assert terms()[lab.leader] == term, "the old leader never heard of it"
    await lab.recovers()
    assert len(set(terms().values())) == 1


async def member_joins_and_leaves(lab: Lab) -> None:
    async def members() -> tuple[int, int]:
        await asyncio.sleep(5)
        listed = await lab.status.get("/v1/members")
        assert listed is not None
        return len(listed["members"]), len(lab.cluster.views([lab.cluster.leader() or ""])[0].voters)

    for role, voters in (("voter", 4), ("learner", 3)):
        async with lab.fault(f'role = "{role}"'):
            assert await members() == (4, voters)
        assert await members() == (3, 3)


async def keep_writing(lab: Lab, seconds: float) -> None:
    """Submit short jobs to each replica in turn, whatever becomes of them."""
    for number in range(int(seconds / 0.1)):
        name = f"short{lab.cluster.wall_ms()}"
        body = {"job": {"name": name, "kind": "batch", "command": ["sleep", "0.3"]}, "request_id": name}
        with contextlib.suppress(NotSent, NoResponse):
            await lab.api.request(lab.cluster.replicas[number % 3], "/v1/jobs", body=body, timeout_s=0.1)
        await asyncio.sleep(0.1)


async def windows_are_hit(lab: Lab, target: str, seconds: float, *points: str) -> None:
    """The coverage points are reached during the fault, and no window is hit after it."""

    def reached() -> list[int]:
        trace = trace_of(lab.cluster.world.recording.records_by_process)
        return [COVERAGE_POINTS[point](trace) for point in points]

    await keep_writing(lab, 1)
    assert not any(reached())
    async with lab.fault(f'target = "{target}"'):
        await keep_writing(lab, seconds)
    await lab.recovers()
    during = reached()
    assert all(during), dict(zip(points, during, strict=True))
    await keep_writing(lab, 2)
    assert reached() == during
    assert all(host.powered for host in lab.cluster.world.hosts.values())
    assert (lab.cluster.unexpected_exits, lab.cluster.world.loop.failures) == ([], [])


async def messages_arrive_in_later_terms(lab: Lab) -> None:
    points = "stale-vote-at-candidate", "stale-append-reply-at-leader", "report-delayed-across-election"
    await windows_are_hit(lab, "follower+agent:a1", 12, *points)


async def power_fails_in_writes(lab: Lab) -> None:
    await windows_are_hit(lab, "replicas", 10, "power-lost-before-sync", "power-lost-after-sync", "power-lost-at-vote")
    await windows_are_hit(lab, "agent:a1", 5, "power-lost-at-node-sync")


async def requests_lose_their_responses(lab: Lab) -> None:
    await windows_are_hit(lab, "replicas", 5, "client-request-reset", "forwarded-request-reset", "agent-request-reset")


async def forwarding_replicas_are_isolated(lab: Lab) -> None:
    await windows_are_hit(lab, "replicas", 5, "isolated-after-forwarding")


CLUSTER_MEASUREMENTS: dict[str, Callable[[Lab], Awaitable[None]]] = {
    "kill": partial(replica_exits, graceful=False),
    "restart": partial(replica_exits, graceful=True),
    "pause": partial(replica_freezes, whole_machine=False),
    "stall": partial(replica_freezes, whole_machine=True),
    "kill-agent": partial(node_loses, lost={"agent"}),
    "kill-sandboxer": partial(node_loses, lost={"sandboxer"}),
    "kill-node": partial(node_loses, lost={"agent", "sandboxer"}),
    "wipe-agent": partial(node_loses, lost={"agent", "sandboxer"}, identity=True),
    "power-agent": partial(node_loses, lost=ALL_PARTS),
    "kill-sandboxer-midstep": sandboxer_dies_in_the_next_launch,
    "upgrade": capacity_changes,
    "power": partial(power_fails, everywhere=False),
    "power-all": partial(power_fails, everywhere=True),
    "clock-offset": partial(clocks_change, parameter='offset = "-30s"', wall_s=-30, monotonic_s=0, healing_s=30),
    "clock-drift": partial(clocks_change, parameter='drift = "20%"', wall_s=2, monotonic_s=2, healing_s=0),
    "slow-disk": writes_slow_down,
    "hung-disk": writes_hang,
    "full-disk": files_cannot_grow,
    "failing-disk": replica_exits_on_its_next_write,
    "failing-journal": journal_fails_once,
    "bit-rot": one_bit_flips,
    "wipe": data_is_erased,
    "kill-successor": successor_loses_power,
    "interrupt-transfer": leader_is_isolated_in_a_transfer,
    "add-member": member_joins_and_leaves,
    "delay-across-elections": messages_arrive_in_later_terms,
    "power-mid-write": power_fails_in_writes,
    "reset-mid-request": requests_lose_their_responses,
    "isolate-mid-request": forwarding_replicas_are_isolated,
}


@pytest.mark.parametrize("fault", [name for name, spec in FAULTS.items() if spec.group != "network"])
def test_fault_has_its_effect_on_a_cluster(fault: str) -> None:
    assert fault in CLUSTER_MEASUREMENTS, f"{fault} claims the sim backend, but has no measurement"

    async def test(cluster: SimCluster, machine: ProcessHost, tracer: Any) -> None:
        async with machine.network.client(reuse=False) as client:
            api = SimApi(client, {name: api_address(name) for name in cluster.replicas}, API_TOKEN)
            lab = Lab(cluster, api, tracer, fault)
            await lab.start()
            await CLUSTER_MEASUREMENTS[fault](lab)

    simulate(3, test)

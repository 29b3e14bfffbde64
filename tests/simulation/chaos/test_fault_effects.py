"""Measure the effect of every fault in the registry on the `sim` backend, alone and in overlapping pairs.

Network faults must meet the same expectations as on the live backends. The others are injected into a running cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from random import Random
from typing import Any

import pytest

from chaos.backends.protocols import Api, Backend, NoResponse, NotSent
from chaos.backends.support import ON_NODES
from chaos.cluster_status import StatusReader
from chaos.faults.base import Fault, WatchingFault
from chaos.faults.engine import Engine
from chaos.faults.registry import FAULTS
from chaos.scenario.schema import parse_scenario
from chaos.simulation.backend import SimLinks, sim_backend
from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.configs import API_TOKEN, DATA, TRACE, api_address
from chaos.simulation.logs import quiet_log
from chaos.simulation.net.network import RTO_FIRST_NS
from chaos.simulation.node import AGENT_DIRECTORY
from chaos.simulation.os.disk import FaultyDisk, read_file, replace_file
from chaos.simulation.os.syscalls import CRASH_POINTS
from chaos.simulation.sandboxer import SANDBOXER_DIRECTORY
from chaos.simulation.scenarios import scenario_profile
from chaos.simulation.world import ProcessHost, SimHost, World
from chaos.trace.coverage import COVERAGE_POINTS
from chaos.trace.events import trace_of
from cluster.faults.effects import LinkEffect, NodeAction, Pair
from scheduler.model.responses.members import MemberList
from scheduler.model.responses.nodes import NodeList
from testbed.polling import eventually
from tests.support.budget import sample
from tests.support.faults.network_effects import LINK_EFFECTS, MEASUREMENTS, measure, network_faults
from tests.support.faults.probes import PORT, REPLICAS, FixedRoles, ProbedNetwork, scheduled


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


def test_the_simulator_supports_every_fault_that_needs_no_real_workload() -> None:
    unsupported = [name for name, spec in FAULTS.items() if "sim" not in spec.backends]
    assert unsupported == ["silence", "failing-dns", "slow-dns", "command", "apply"]


# -- all other faults ---------------------------------------------------------------------------


class Lab:
    """A healthy cluster of three replicas and the agent a1, which runs one workload."""

    def __init__(self, cluster: SimCluster, api: Api, tracer: Any, fault: str) -> None:
        self.cluster = cluster
        self.api = api
        self.status = StatusReader(api)
        self.node = cluster.nodes["a1"]
        self.leader = ""
        steps = [scheduled('fault = "add-member"').step] * 2  # for their spare machines
        self._engine = Engine(sim_backend(cluster, api, tracer, steps), self.status, Random(1), "run")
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
        step = scheduled(f'fault = "{self._fault}"; {parameters}', f"f{next(self._numbers)}")
        await self._engine.inject(step)
        yield
        await self._engine.heal(step.id)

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
    nodes = await lab.status.get("/v1/nodes", NodeList)
    assert nodes is not None
    assert nodes.nodes[0].capacity["cpu_millicores"] == 1234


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
        async with lab.fault('target = "replicas"; latency = "200ms"'):
            assert await lab.submit() >= 0.24
        await asyncio.sleep(1)
        assert 0.04 <= await lab.submit() <= 0.13, "a short fault does not end a longer one"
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


async def data_goes_back(lab: Lab) -> None:
    disk, process = lab.scratch(), lab.cluster.process(lab.leader)
    assert process is not None
    replace_file(disk, "file", b"old")
    log = lab.host().disks.handle(DATA)
    async with lab.fault():
        replace_file(disk, "file", b"new")
        replace_file(log, "marker", b"data")
        assert process.alive
    assert not process.alive
    assert read_file(lab.scratch(), "file") == b"old"
    assert "marker" not in durable_files(lab)
    assert lab.host().disks.handle(DATA).inode() == log.inode(), "it must not look like a copy"
    await lab.recovers()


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
        listed = await lab.status.get("/v1/members", MemberList)
        assert listed is not None
        return len(listed.members), len(lab.cluster.views([lab.cluster.leader() or ""])[0].voters)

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
    await windows_are_hit(lab, "agent:a1", 15, "power-lost-at-node-sync")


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
    "revert-disk": data_goes_back,
    "kill-successor": successor_loses_power,
    "interrupt-transfer": leader_is_isolated_in_a_transfer,
    "add-member": member_joins_and_leaves,
    "delay-across-elections": messages_arrive_in_later_terms,
    "power-mid-write": power_fails_in_writes,
    "reset-mid-request": requests_lose_their_responses,
    "isolate-mid-request": forwarding_replicas_are_isolated,
}


def needs_own_measurement(fault: Fault) -> bool:
    """A fault that only combines effects needs none, because each effect must have one."""
    return isinstance(fault, WatchingFault) or fault.name in CLUSTER_MEASUREMENTS


MEASURED = [name for name, spec in FAULTS.items() if spec.backends and needs_own_measurement(spec)]
LONG = {"delay-across-elections", "power-mid-write"}
"""They take many elections and restarts to hit their windows. The gate has the two other watching faults."""


@pytest.mark.parametrize("fault", sample(MEASURED, MEASURED, in_gate=set(MEASURED) - LONG))
def test_fault_has_its_effect_on_a_cluster(fault: str) -> None:
    assert fault in CLUSTER_MEASUREMENTS, f"{fault} claims the sim backend, but has no measurement"

    async def test(cluster: SimCluster, machine: ProcessHost, tracer: Any) -> None:
        async with machine.network.client(reuse=False) as client:
            api = SimApi(client, {name: api_address(name) for name in cluster.replicas}, API_TOKEN)
            lab = Lab(cluster, api, tracer, fault)
            await lab.start()
            await CLUSTER_MEASUREMENTS[fault](lab)

    simulate(3, test)


def test_every_claimed_effect_has_a_measurement() -> None:
    measured = {effect for fault in CLUSTER_MEASUREMENTS for effect in FAULTS[fault].needs}
    measured.add("hold")  # by `delay-across-elections`, whose parts have this effect
    assert ON_NODES["sim"] - {*measured, *LINK_EFFECTS} == set()


# -- pairs of faults ----------------------------------------------------------------------------

PEER = "n3"
PAIR_VALUES = {"latency": "20ms", "jitter": "60ms", "loss": "30%", "rate": "100KB/s", "period": "50s", "offset": "60m"}
"""Values that a short measurement tells apart. A `flap` stays in its first cut."""


def reversible_faults(target: str) -> list[Fault]:
    """Return the faults without an action that can hit `target`."""
    kind = target.partition(":")[0]
    implied = (None, "agent:*") if kind == "agent" else (None, "replicas")
    suited = [fault for fault in FAULTS.values() if fault.acts_on in ("node", kind) and fault.implied_target in implied]
    suited = [fault for fault in suited if fault.backends and not fault.effect().disk_reverts]  # it acts at its end
    return [fault for fault in suited if fault.action() == NodeAction()]


def step_on(target: str, fault: Fault, id: str) -> Any:
    """Return a step that hits `target`. A network fault hits its link with `PEER`."""
    peer = f"replica:{PEER}"
    values = {"target": target, "from": target, "to": peer, "groups": [target, peer], "bridge": "replica:n2"}
    if fault.name == "ring":
        values["target"] = f"{target}+replica:n2+{peer}+replica:n4"
    fields = {name: (values | PAIR_VALUES).get(name, value) for name, value in fault.example.items()}
    lines = [f"{name} = {json.dumps(value)}" for name, value in fields.items()]
    return scheduled(";".join([f'fault = "{fault.name}"', *lines]), id)


class Symptoms:
    """Measures one machine with probe processes. The results are rounded, so that equal states compare equal."""

    def __init__(self, cluster: SimCluster, name: str) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._name = name
        self.link_samples = 1
        self._host = cluster.world.hosts[name]

    async def measure(self) -> dict[str, object]:
        if not self._host.powered:
            return {"machine": "off"}
        if not await self._run(self._name, lambda _: asyncio.sleep(0, True)):
            return {"machine": "frozen"}
        probes = {
            "process": self._process(),
            "clock": self._clock(),
            "disk": self._run(self._name, self._disk),
            "outbound": self._link(self._name, PEER),
            "inbound": self._link(PEER, self._name),
        }
        return dict(zip(probes, await asyncio.gather(*probes.values()), strict=True))

    async def _run(self, machine: str, main: Callable[[ProcessHost], Awaitable[Any]]) -> Any:
        """Return the result of a probe, or None if it takes long enough for a retransmission."""
        probe = self._world.hosts[machine].spawn("probe", main)
        await asyncio.wait([probe.exited], timeout=0.95 * RTO_FIRST_NS / 1e9)
        probe.crash()
        return probe.exited.result()

    async def _process(self) -> str:
        process, handled = self._cluster.process(self._name), asyncio.Event()
        if process is None or not process.alive:
            return "down"
        process.post(handled.set)
        await asyncio.sleep(0.001)
        return "running" if handled.is_set() else "paused"

    async def _clock(self) -> tuple[float, int]:
        """Return the rate, and the offset in hours. Each drift leaves an offset of a few seconds for good."""
        clock = self._host.clock
        began_ns = clock.now_ns()
        await asyncio.sleep(0.1)
        return round((clock.now_ns() - began_ns) / 1e8, 2), round(
            (clock.wall_ns() / 1e6 - self._cluster.wall_ms()) / 3.6e6
        )

    async def _disk(self, machine: ProcessHost) -> object:
        try:
            replace_file(machine.disk("/scratch"), "file", b"data")
        except OSError:
            return "full"
        done, began_ns = asyncio.Event(), self._world.now_ns
        worker = machine.threads.worker("sync", asyncio.get_running_loop().call_soon_threadsafe, lambda: None)
        worker.start()
        worker.submit(done.set)
        await done.wait()
        return round((self._world.now_ns - began_ns) / 1e9, 2)

    async def _link(self, source: str, target: str) -> object:
        """Send 1 KB on each of several new connections, and summarise the outcomes."""

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
                sent_ns = int(await reader.readexactly(1000))
                writer.write(b"%20d" % (self._world.now_ns - sent_ns))

        async def listen(_: ProcessHost) -> None:
            await asyncio.start_server(answer, target, 9)
            await asyncio.Event().wait()

        async def send(_: ProcessHost) -> object:
            try:
                reader, writer = await asyncio.open_connection(target, 9)
                with contextlib.closing(writer):
                    writer.write(b"%1000d" % self._world.now_ns)
                    return int(await reader.readexactly(20)) / 1e9
            except (OSError, EOFError):
                return "refused"

        listener, samples = self._world.hosts[target].spawn("probe", listen), []
        for _ in range(self.link_samples):
            await asyncio.sleep(0.015)
            samples.append(asyncio.create_task(self._run(source, send)))
        outcomes = await asyncio.gather(*samples)
        listener.crash()
        delays_s = [outcome for outcome in outcomes if isinstance(outcome, float)]
        if len(delays_s) < len(outcomes):
            return "lossy" if delays_s else outcomes[0] or "silent"
        return "varying" if max(delays_s) - min(delays_s) > 0.02 else round(min(delays_s), 2)


def measure_pairs(target: str, pairs: list[tuple[Fault, Fault]]) -> None:
    """For each pair (kept, other), check that `kept` has the same symptoms after the other's heal as it has alone."""

    async def test(cluster: SimCluster, machine: ProcessHost, tracer: Any) -> None:
        name = target.partition(":")[2]
        symptoms = Symptoms(cluster, name)

        async def expect(wanted: dict[str, object], when: str) -> None:
            for _ in range(10):  # a shutdown takes time
                await asyncio.sleep(0.1)
                if (measured := await symptoms.measure()) == wanted:
                    return
                await asyncio.sleep(1)
            assert measured == wanted, when

        async with machine.network.client(reuse=False) as client:
            api = SimApi(client, {name: api_address(name) for name in cluster.replicas}, API_TOKEN)
            backend = sim_backend(cluster, api, tracer)
            engine = Engine(backend, backend.nodes, Random(1), "run")
            cluster.boot(name)
            healthy, alone = await symptoms.measure(), {}
            for kept, other in pairs:
                # Only a watching fault needs the other processes, which would take most of the time.
                for peer in sorted({*cluster.replicas, *cluster.agents} - {name}):
                    (cluster.boot if isinstance(other, WatchingFault) else cluster.crash)(peer)
                symptoms.link_samples = 20 if (kept.needs | other.needs) & {"loss", "jitter_ms"} else 1
                if kept.name not in alone:
                    await engine.inject(step_on(target, kept, "kept"))
                    await asyncio.sleep(1)
                    alone[kept.name] = await symptoms.measure()
                    assert alone[kept.name] != healthy, f"{kept.name} has no measured effect"
                    await engine.heal("kept")
                for order in ("before", "after"):
                    await engine.inject(step_on(target, other, "other"))
                    if order == "before":
                        await engine.inject(step_on(target, kept, "kept"))
                    await asyncio.sleep(1 if isinstance(other, WatchingFault) else 0.1)
                    await engine.heal("other")
                    await expect(alone[kept.name], f"{kept.name}, after healing a {other.name} that began {order} it")
                await engine.heal("kept")
                await expect(healthy, f"after healing both {other.name} and {kept.name}")
            assert cluster.unexpected_exits == []

    simulate(4, test)


def pair_cases() -> Iterator[Any]:
    """CI pairs each fault with itself and with one other. A watching fault has no steady effect to keep."""
    for target in ("replica:n1", "agent:a1"):
        faults = reversible_faults(target)
        steady = [fault for fault in faults if not isinstance(fault, WatchingFault)]
        rng = Random(target)
        yield pytest.param(
            target, [(kept, other) for kept in steady for other in (kept, rng.choice(faults))], id=target
        )
        for kept in steady:
            pairs = [(kept, other) for other in faults]
            yield pytest.param(target, pairs, id=f"{target}-{kept.name}", marks=pytest.mark.soak)


@pytest.mark.parametrize(("target", "pairs"), list(pair_cases()))
@pytest.mark.slow
def test_healing_one_fault_of_a_pair_leaves_the_other(target: str, pairs: list[tuple[Fault, Fault]]) -> None:
    measure_pairs(target, pairs)


def test_pair_measurement_rejects_a_heal_that_ends_both_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    heal = Engine.heal

    async def heal_both(engine: Engine, _: str) -> None:
        for id in ("kept", "other"):
            await heal(engine, id)

    monkeypatch.setattr(Engine, "heal", heal_both)
    with pytest.raises(AssertionError, match="slow-disk, after healing a slow-disk"):
        measure_pairs("replica:n1", [(FAULTS["slow-disk"], FAULTS["slow-disk"])])

"""The agents' chaos endpoints and the harness's client, on one cluster. The last test stops its control plane."""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import json
import os
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import aiohttp
import pytest

from agents.sandboxer_client import SandboxClient
from chaos.backends.live import heal_everything, open_backend
from chaos.backends.protocols import AgentEndpoint, Allocation, Completed, NoResponse, NotSent, Workloads
from chaos.errors import AgentRefused
from chaos.faults.steps import Step
from chaos.scenario.live import hold_fault
from chaos.system.capture import TrafficRecorder
from chaos.trace.packets.pcapng import read_capture
from cluster.faults.effects import LinkEffect, NodeEffect
from skerry.dev.control import DevCluster
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from testbed.polling import eventually
from tests.support.captures import tshark

pytestmark = [pytest.mark.root, pytest.mark.netns]

FIRST, SECOND = "default/idle.0", "default/idle.1"
LEASE_MS = 1_000
NODE_LEASE_S = 4
HARNESS = """
import asyncio, json, sys
from chaos.backends.live import open_backend
from cluster.faults.effects import NodeEffect
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.dev.control import DevCluster

async def main():
    async with open_backend(DevCluster(json.loads(sys.argv[1])), lease_ms=1000) as backend:
        await backend.workloads.hold("f1", ["default/idle.0"], NodeEffect(paused=True))
        await backend.workloads.hold("f2", ["default/idle.1"], NodeEffect(killed=True))
        print("injected", flush=True)
        await asyncio.sleep(60)

patch_asyncio_timeout()
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    """Only a1 and a2 have an endpoint, and run the job."""
    arguments = ("--no-gateway", "--set=a3:agent.chaos_listen=", "--set=a3:agent.pool=other")
    with isolated_cluster(tmp_path_factory.mktemp("endpoint"), *arguments) as running:
        spec = running.directory.with_name("idle.json")
        command = ["sh", "-c", "trap exit TERM; sleep 600 & sleep 600 & wait"]
        spec.write_text(json.dumps({"name": "idle", "kind": "service", "replicas": 2, "command": command}))
        running.json("run", str(spec), "--wait")
        yield running


@contextlib.asynccontextmanager
async def harness(cluster: IsolatedCluster, lease_ms: int = 10_000) -> AsyncIterator[Workloads]:
    async with open_backend(DevCluster(cluster.info), lease_ms=lease_ms) as backend:
        assert backend.workloads is not None
        yield backend.workloads


async def in_state(workloads: Workloads, allocation: str, state: str) -> Allocation:
    async with asyncio.timeout(30):
        while True:
            for listed in await workloads.allocations():
                if (listed.id, listed.state) == (allocation, state):
                    return listed
            await asyncio.sleep(0.02)


def is_frozen(cluster: IsolatedCluster, allocation: str) -> bool:
    """Ask the kernel, whichever version of cgroups it has."""
    pattern = f"skerry-{cluster.name}-*/{allocation.replace('/', '_')}@*"
    files = [
        file
        for name in ("cgroup.events", "freezer.state")
        for hierarchy in ("", "unified/", "freezer/")
        for file in Path("/sys/fs/cgroup").glob(f"{hierarchy}{pattern}/{name}")
    ]
    assert files
    return any("frozen 1" in file.read_text() or "FROZEN" in file.read_text() for file in files)


async def test_requests_need_the_nodes_own_token_and_a_valid_body(cluster: IsolatedCluster) -> None:
    target = DevCluster(cluster.info)
    a1 = target.agents["a1"]
    assert (cluster.directory / "a1.sock").stat().st_mode & 0o777 == 0o600
    async with aiohttp.ClientSession("http://agent", connector=aiohttp.UnixConnector(a1.address)) as session:
        for token in (None, "", "é", target.token, target.agents["a2"].token):
            headers = {} if token is None else {"Authorization": f"Bearer {token}"}
            for method, path in (
                ("GET", "allocations"),
                ("PUT", "faults/x"),
                ("PUT", "captures/x"),
                ("DELETE", "captures/x"),
                ("GET", f"exec?allocation={FIRST}"),
            ):
                async with session.request(method, f"/v1/{path}", headers=headers) as response:
                    assert response.status == 401
        kill = {"name": "f", "ttl_ms": 1, "processes": {"kind": "kill", "allocations": []}}
        slow = {"links": [], "effect": {"latency_ms": 10**9}, "addresses": {}}
        for body, status in (
            (json.dumps(kill | {"ttl_ms": 10**9}).encode(), 400),
            (json.dumps(kill | {"processes": None}).encode(), 400),
            (json.dumps(kill | {"processes": None, "network": slow}).encode(), 400),
            (b'{"name": "\xff"}', 400),
            (b'{"unknown": ' + b"[" * 200_000, 400),
            (b"x" * (5 << 20), 413),
        ):
            headers = {"Authorization": f"Bearer {a1.token}"}
            async with session.put("/v1/faults/x", data=io.BytesIO(body), headers=headers) as response:
                assert response.status == status
    target.agents["a1"] = AgentEndpoint(a1.address, "wrong")
    async with open_backend(target) as backend:
        assert backend.workloads is not None
        with pytest.raises(AgentRefused, match="token"):
            await backend.workloads.hold("f1", [FIRST], NodeEffect(killed=True))


async def test_disabled_endpoint_does_not_listen_and_the_backend_says_so(cluster: IsolatedCluster) -> None:
    assert sorted(path.stem for path in cluster.directory.glob("a?.sock")) == ["a1", "a2"]
    assert sorted(cluster.info["chaos_endpoints"]) == ["a1", "a2"]
    async with open_backend(DevCluster(cluster.info | {"chaos_endpoints": {}})) as backend:
        assert backend.workloads is None
        assert "chaos endpoint" in backend.workloads_unavailable


async def test_killed_allocation_stays_down_until_the_heal(cluster: IsolatedCluster) -> None:
    async with harness(cluster) as workloads:
        before = await in_state(workloads, FIRST, "running")
        await workloads.hold("f1", [FIRST], NodeEffect(killed=True))
        await in_state(workloads, FIRST, "starting")
        await asyncio.sleep(0.5)
        with pytest.raises(NotSent, match="not running"):
            await workloads.run(FIRST, ["true"])
        evidence = await workloads.heal("f1")
        assert (evidence.touched, evidence.lapsed) == ({FIRST: 3}, ())
        assert (await in_state(workloads, FIRST, "running")).incarnation == (before.attempt, before.restarts + 1)


def logging_container(name: str, then: str = "") -> dict[str, object]:
    """Return a container that appends its starts and its SIGTERMs to /log/all, and then exits with 0."""
    script = f"trap 'echo {name}-term >>/log/all; exit 0' TERM; echo {name} >>/log/all; {then or 'sleep 600 & wait'}"
    return {"name": name, "command": ["sh", "-c", script], "volumeMounts": [{"name": "log", "mountPath": "/log"}]}


async def run_once(cluster: IsolatedCluster, *jobs: dict[str, object]) -> list[str]:
    """Submit jobs that are never restarted, and return their first allocations."""
    common = {"kind": "batch", "restartPolicy": "Never", "backoffLimit": 0}
    volumes = {"volumes": [{"name": "log", "emptyDir": {}}]}
    text = "\n---\n".join(json.dumps(common | volumes | job) for job in jobs)
    ran = await asyncio.to_thread(cluster.run, "run", "-", stdin=text)
    assert ran.returncode == 0, ran.stderr
    return [f"default/{job['name']}.0" for job in jobs]


async def log_of(workloads: Workloads, allocation: str, length: int) -> list[str]:
    async with asyncio.timeout(30):
        while True:
            with contextlib.suppress(NotSent):
                lines = (await workloads.run(allocation, ["cat", "/log/all"])).stdout.decode().split()
                if len(lines) >= length:
                    return lines
            await asyncio.sleep(0.05)


async def test_killed_and_restarted_jobs_start_again_whatever_their_policy(cluster: IsolatedCluster) -> None:
    hook = {"lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", "echo hook >>/log/all; sleep 0.5"]}}}}
    sidecar = logging_container("side") | {"restartPolicy": "Always"}
    gang, quits, pod = names = await run_once(
        cluster,
        logging_container("gang") | {"gang": True, "replicas": 2},
        logging_container("quits", "until tail -n1 /log/all | grep -q hook; do sleep 0.05; done") | hook,
        logging_container("pod") | hook | {"initContainers": [sidecar]},
    )
    async with harness(cluster) as workloads:
        for effect, lengths in ((NodeEffect(killed=True), (1, 1, 2)), (NodeEffect(stopped=True), (2, 2, 4))):
            for name, length in zip(names, lengths, strict=True):
                await log_of(workloads, name, length)
            await workloads.hold("f1", names, effect)
            await in_state(workloads, gang, "starting")  # the others may still be stopping at the heal
            assert all((await workloads.heal("f1")).touched.values())
            assert await workloads.wait_for_start(names) == {}
        assert await log_of(workloads, gang, 4) == ["gang", "gang", "gang-term", "gang"]
        assert await log_of(workloads, quits, 4) == ["quits", "quits", "hook", "quits"]
        assert (await log_of(workloads, pod, 9))[4:7] == ["hook", "pod-term", "side-term"]
        assert {(await in_state(workloads, name, "running")).incarnation for name in names} == {(1, 2)}
        assert (await in_state(workloads, "default/gang.1", "running")).incarnation == (1, 0)


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[IsolatedCluster]:
    with isolated_cluster(tmp_path, "--no-gateway", "--agents=1", f"--set=lease.duration_ms={NODE_LEASE_S}000") as made:
        yield made


@pytest.mark.slow
async def test_end_of_a_kill_does_not_start_a_fenced_workload(own_cluster: IsolatedCluster) -> None:
    cluster = own_cluster
    job = logging_container("fenced") | {"on_disconnect": "stop", "nodeSelector": {"skerry/node": "a1"}}
    (name,) = await run_once(cluster, job)
    async with open_backend(DevCluster(cluster.info)) as backend:
        workloads = backend.workloads
        await in_state(workloads, name, "running")
        await workloads.hold("kill", [name], NodeEffect(killed=True))
        await in_state(workloads, name, "starting")
        links = [link for link in (await backend.links.matrix()).pairs if "a1" in link]
        await backend.links.impair("cut", links, LinkEffect(cut=True))
        try:
            await asyncio.sleep(NODE_LEASE_S + 0.5)
            await workloads.heal("kill")
            for _ in range(10):
                await asyncio.sleep(0.1)
                assert (name, "running") not in {(listed.id, listed.state) for listed in await workloads.allocations()}
        finally:
            await backend.links.heal("cut")


async def test_killed_init_container_runs_again(cluster: IsolatedCluster) -> None:
    init = logging_container("init", "[ $(wc -l </log/all) = 2 ] || { echo blocked; sleep 600; }")
    alone = logging_container("alone") | {"initContainers": [init]}
    names = await run_once(cluster, alone, alone | {"name": "pair", "containers": [logging_container("second")]})
    outputs = "a?/**/*init*/stdout"
    await eventually(lambda: sum("blocked" in file.read_text() for file in cluster.directory.glob(outputs)) == 2)
    async with harness(cluster) as workloads:
        await workloads.hold("f1", names, NodeEffect(killed=True))
        await workloads.heal("f1")
        assert await workloads.wait_for_start(names) == {}
        for name in names:
            assert (await log_of(workloads, name, 3))[:2] == ["init", "init"]


async def test_healing_one_process_fault_leaves_the_other_in_place(cluster: IsolatedCluster) -> None:
    effects = {name: NodeEffect(**{name: True}) for name in ("killed", "stopped", "paused")}
    async with harness(cluster) as workloads:
        for order in itertools.permutations(effects, 2):
            for healed, remaining in (order, reversed(order)):
                before = await in_state(workloads, FIRST, "running")
                for name in order:
                    await workloads.hold(name, [FIRST], effects[name])
                if order == ("paused", "stopped"):
                    await eventually(lambda: is_frozen(cluster, FIRST))
                assert not (await workloads.heal(healed)).lapsed
                assert await workloads.wait_for_start([FIRST]) in ({}, {FIRST: None})
                (held,) = (allocation for allocation in await workloads.allocations() if allocation.id == FIRST)
                assert held.incarnation == before.incarnation
                assert not (await workloads.heal(remaining)).lapsed
                assert await workloads.wait_for_start([FIRST]) == {}
                assert (await in_state(workloads, FIRST, "running")).restarts == before.restarts + 1


async def test_allocation_that_does_not_start_is_not_called_healed(
    cluster: IsolatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chaos.backends.workloads.START_TIMEOUT_S", 1.5)
    install = logging_container("install", "cp /bin/sh /log/sh")
    command = ["/log/sh", "-c", "rm /log/sh; echo removed >>/log/all; sleep 600"]
    deletes_itself = logging_container("broken") | {"initContainers": [install], "command": command}
    broken, unwanted = await run_once(cluster, deletes_itself, logging_container("unwanted"))
    async with harness(cluster) as workloads:
        await log_of(workloads, broken, 2)
        await log_of(workloads, unwanted, 1)
    lines = []

    def say(line: str) -> None:
        lines.append(line)
        if line.startswith("injected"):
            cluster.json("stop", "unwanted")

    proof = await hold_fault(
        DevCluster(cluster.info), Step(t="0s", fault="kill", target="job:broken+job:unwanted"), 0.2, {}, say
    )
    assert not any("healed" in line for line in lines)
    assert f"{unwanted} did not start again: it was stopped" in proof.problem
    assert f"{broken} did not start again" in proof.problem


async def test_cut_holds_from_the_first_packet_when_both_ends_restart(cluster: IsolatedCluster) -> None:
    async with harness(cluster, lease_ms=600_000) as workloads:  # no renewal brings the new addresses
        await workloads.hold("f1", [FIRST, SECOND], NodeEffect(killed=True))
        for allocation in (FIRST, SECOND):
            await in_state(workloads, allocation, "starting")
        await asyncio.sleep(0.5)
        await workloads.impair("f2", [(FIRST, SECOND)], LinkEffect(cut=True))
        await workloads.heal("f1")
        first, second = [await in_state(workloads, allocation, "running") for allocation in (FIRST, SECOND)]
        try:
            assert first.node != second.node
            await asyncio.sleep(0.2)
            with pytest.raises(NoResponse, match="timeout"):
                await workloads.run(FIRST, ["bash", "-c", f": </dev/tcp/{second.address}/1"], timeout_s=2)
        finally:
            evidence = await workloads.heal("f2")
        assert evidence.total > 0


ECHO = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7000))
while True:
    server.sendto(*server.recvfrom(9000))
"""
CALL = """
import socket, sys
while True:
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.settimeout(0.2)
    try:
        client.sendto(sys.argv[1].encode(), (sys.argv[2], int(sys.argv[3])))
        client.recv(9000)
        break
    except OSError:
        pass
"""


def echo_job(namespace: str, name: str, node: str, host_port: int) -> str:
    port = {"containerPort": 7000, "hostPort": host_port, "protocol": "UDP"}
    job = {"namespace": namespace, "name": name, "kind": "service", "command": ["python3", "-c", ECHO], "ports": [port]}
    return json.dumps(job | {"nodeSelector": {"skerry/node": node}, "terminationGracePeriodSeconds": 0})


async def test_capture_has_every_path_between_members_and_no_other_namespace(
    cluster: IsolatedCluster, tmp_path: Path
) -> None:
    jobs = [("own", "left", "a1", 7001), ("own", "right", "a2", 7002), ("other", "left", "a2", 7003)]
    ports = [{"port": 7000, "nodePort": 30007, "protocol": "UDP"}]
    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "own", "name": "front"}}
    service["spec"] = {"type": "NodePort", "selector": {"skerry/job": "right"}, "ports": ports}
    text = "\n---\n".join([*itertools.starmap(echo_job, jobs), json.dumps(service)])
    async with harness(cluster) as workloads:
        recorder = TrafficRecorder(workloads, "own", has_payloads=True)
        await recorder.start()
        ran = await asyncio.to_thread(cluster.run, "run", "-", stdin=text)
        assert ran.returncode == 0, ran.stderr
        left, right, stranger = [await in_state(workloads, f"{job[0]}/{job[1]}.0", "running") for job in jobs]

        async def call(caller: Allocation, text: str, host: str, port: int) -> None:
            done = await workloads.run(caller.id, ["python3", "-c", CALL, text, host, str(port)], timeout_s=30)
            assert done.code == 0, done.stderr

        a2 = cluster.address_of("a2")
        paths = {
            "direct": (right.address, 7000),
            "service": ("right.own", 7000),
            "host port": (a2, 7002),
            "node port": (a2, 30007),
            "hairpin": ("left.own", 7000),
        }
        for name, target in paths.items():
            await call(stranger, "foreign", *target)
            await call(left, name, *target)
        for target in ((stranger.address, 7000), ("left.other", 7000), (a2, 7003)):
            await call(left, "foreign", *target)
        await recorder.stop()
    file = tmp_path / "traffic.pcapng"
    assert recorder.export(file) == []
    assert b"foreign" not in file.read_bytes()
    seen = Counter((s.data[28:].decode(), s.member, s.is_sent) for s in read_capture(file).sightings if s.data[9] == 17)
    hairpin = {("hairpin", "left.0", is_sent) for is_sent in (True, False)}
    assert seen.keys() == hairpin.union(
        itertools.product(paths.keys() - {"hairpin"}, ("left.0", "right.0"), (True, False))
    )
    assert all(seen[key] >= 2 for key in hairpin)
    assert "right.0\tleft.0" in tshark(file, "-Nnd", "-Tfields", "-eframe.interface_name", "-eip.src_host")


async def test_pause_freezes_until_its_last_fault_is_healed(cluster: IsolatedCluster) -> None:
    async with harness(cluster) as workloads:
        await workloads.hold("f1", [FIRST, "default/absent.0"], NodeEffect(paused=True))
        await workloads.hold("f2", [FIRST], NodeEffect(paused=True))
        await eventually(lambda: is_frozen(cluster, FIRST))
        assert not is_frozen(cluster, SECOND)
        with pytest.raises(NotSent, match="paused"):
            await workloads.run(FIRST, ["true"])
        assert (await workloads.heal("f1")).touched == {FIRST: 3, "default/absent.0": 0}
        assert is_frozen(cluster, FIRST)
        assert [fault.id for fault in await workloads.active()] == ["f2"]
        assert await heal_everything(DevCluster(cluster.info)) == [f"pause of {FIRST}"]
        assert not is_frozen(cluster, FIRST)
        assert (await workloads.heal("f2")).lapsed


async def test_killed_harness_leaves_no_fault(cluster: IsolatedCluster) -> None:
    command = [sys.executable, "-c", HARNESS, json.dumps(cluster.info)]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert await process.stdout.readline() == b"injected\n"
        await eventually(lambda: is_frozen(cluster, FIRST))
    finally:
        process.kill()
        await process.wait()
    async with harness(cluster) as workloads:

        async def all_expired() -> bool:
            return not await workloads.active()

        # Each agent has its own lease of each fault, so the workloads can run again before the last one expires.
        await eventually(all_expired, "every lease has expired", timeout_s=10)
        await in_state(workloads, FIRST, "running")
        await in_state(workloads, SECOND, "running")
        assert not is_frozen(cluster, FIRST)


async def test_pause_ends_with_a_killed_agent_and_returns_after_its_restart(
    cluster: IsolatedCluster, tmp_path: Path
) -> None:
    control = DevCluster(cluster.info)
    async with harness(cluster, LEASE_MS) as workloads:
        node = (await in_state(workloads, FIRST, "running")).node
        await workloads.hold("f1", [FIRST], NodeEffect(paused=True))
        await eventually(lambda: is_frozen(cluster, FIRST))
        recorder = TrafficRecorder(workloads, "default", has_payloads=False)
        await recorder.start()
        await control.kill(node)
        await eventually(lambda: not is_frozen(cluster, FIRST))
        await control.start(node)
        await eventually(lambda: is_frozen(cluster, FIRST))
        assert (await workloads.heal("f1")).lapsed == (node,)
        assert not is_frozen(cluster, FIRST)
        await recorder.stop()
    assert node in recorder.export(tmp_path / "capture")[0]
    assert "idle.0" in {gap.member for gap in read_capture(tmp_path / "capture").info.gaps}


@pytest.mark.soak
async def test_pause_survives_a_killed_sandboxer_and_does_not_block_a_stop(cluster: IsolatedCluster) -> None:
    async with harness(cluster) as workloads:
        node = (await in_state(workloads, FIRST, "running")).node
        await workloads.hold("f1", [FIRST], NodeEffect(paused=True))
        client = await SandboxClient.connect(cluster.directory / node, start_if_absent=False)
        await asyncio.to_thread(cluster.on_node, node, "kill", f"-{signal.SIGKILL}", str(client.hello.pid))
        await client.close()
        await eventually(lambda: not is_frozen(cluster, FIRST))
        await eventually(lambda: is_frozen(cluster, FIRST))
        await asyncio.to_thread(cluster.json, "job", "restart", "idle")
        await in_state(workloads, FIRST, "starting")
        assert (await workloads.heal("f1")).lapsed == (node,)
        await asyncio.to_thread(cluster.json, "job", "restart", "idle", "--wait")


@pytest.mark.soak
async def test_pause_ends_when_a_node_that_lost_both_agent_and_sandboxer_restarts(cluster: IsolatedCluster) -> None:
    control = DevCluster(cluster.info)
    async with harness(cluster) as workloads:
        node = (await in_state(workloads, FIRST, "running")).node
        await workloads.hold("f1", [FIRST], NodeEffect(paused=True))
        await eventually(lambda: is_frozen(cluster, FIRST))
        client = await SandboxClient.connect(cluster.directory / node, start_if_absent=False)
        await client.close()
        await control.kill(node)
        os.kill(client.hello.pid, signal.SIGKILL)
        assert (await workloads.heal("f1")).lapsed == (node,)
    await control.start(node)
    await eventually(lambda: not is_frozen(cluster, FIRST))
    async with harness(cluster) as workloads:
        await in_state(workloads, FIRST, "running")


async def test_commands_and_cuts_work_without_a_control_plane(cluster: IsolatedCluster) -> None:
    (once,) = await run_once(cluster, logging_container("once"))
    control = DevCluster(cluster.info)
    async with harness(cluster) as workloads:
        node = (await in_state(workloads, once, "running")).node
        await control.kill("n1")
        script = 'cat; echo "$KEY $SKERRY_ALLOCATION" >&2; exit 3'
        data = bytes(range(256)) * 1000
        completed = await workloads.run(FIRST, ["sh", "-c", script], {"KEY": "k"}, data)
        assert completed == Completed(3, data, f"k {FIRST}\n".encode())
        for allocation, command in ((FIRST, ["absent"]), ("default/absent.0", ["true"]), (FIRST, [])):
            with pytest.raises(NotSent):
                await workloads.run(allocation, command)
        with pytest.raises(NoResponse, match="timeout"):
            await workloads.run(FIRST, ["sleep", "60"], timeout_s=0.5)
        with pytest.raises(NoResponse, match="too much output"):
            await workloads.run(FIRST, ["cat", "/dev/zero"])

        async with workloads.open(SECOND, ["head", "-n2"]) as program:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(program.readline(), 0.05)
            await program.write(b"one\ntwo\n")
            assert [await program.readline() for _ in range(3)] == [b"one\n", b"two\n", b""]
            assert program.code == 0

        address = (await in_state(workloads, SECOND, "running")).address
        connect = ["bash", "-c", f": </dev/tcp/{address}/1"]
        assert b"refused" in (await workloads.run(FIRST, connect)).stderr
        await workloads.impair("f1", [(FIRST, SECOND)], LinkEffect(cut=True))
        with pytest.raises(NoResponse, match="timeout"):
            await workloads.run(FIRST, connect, timeout_s=0.5)
        evidence = await workloads.heal("f1")
        assert evidence.touched[FIRST, SECOND] > 0
        assert not evidence.lapsed
        assert b"refused" in (await workloads.run(FIRST, connect)).stderr

        await workloads.hold("f2", [FIRST, once], NodeEffect(killed=True))
        await in_state(workloads, once, "starting")
        await control.kill(node)  # the next agent cannot ask a replica for the job
        await workloads.heal("f2")
        await control.start(node)
        assert await workloads.wait_for_start([FIRST, once]) == {}
        assert await log_of(workloads, once, 2) == ["once", "once"]

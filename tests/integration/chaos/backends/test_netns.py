"""The netns backend: isolation from the host, counters, errors, a whole run, and cleanup after a killed harness."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import select
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from chaos.backends.netns import links as nft_links
from chaos.backends.netns.namespaces import SUBNET, check_requirements
from chaos.errors import FaultUnsupported, NetnsUnavailable
from chaos.trace.faults import fault_intervals
from chaos.trace.reader import read_trace
from cluster.faults.effects import LinkEffect, LinkTraffic
from testbed.cgroups import find_cgroups
from testbed.clusters.dev_cluster import CliCluster
from tests.support.faults.live_networks import NamespacedNetwork, namespaced_network
from tests.support.faults.network_effects import is_cut
from tests.support.faults.probes import LINKS, TIMEOUT_S

CUT = LinkEffect(cut=True)
RUN = """
name = "lossy-partition"
duration = "3s"
[cluster]
replicas = 3
agents = 0
[load]
rate = "30/s"
replicas = 0
[[at]]
t = "0s"
fault = "loss"
target = "replicas"
loss = "2%"
for = "3s"
[[at]]
t = "0s"
fault = "delay"
target = "replicas"
latency = "20ms"
for = "3s"
[[at]]
t = "0s"
fault = "jitter"
target = "replicas"
jitter = "5ms"
for = "3s"
[[at]]
t = "0s"
fault = "bandwidth"
target = "replicas"
rate = "200KB/s"
for = "3s"
[[at]]
t = "1s"
fault = "isolate"
target = "replica:n1"
for = "1s"
[expect]
always = ["election-safety", "link-cut-silent"]
eventually = { leader = "60s", state-hash-equal = "60s" }
sometimes = ["link-cut"]
budget = { acked_lost = 0 }
"""
ENDLESS = """
name = "endless"
duration = "10m"
[cluster]
replicas = 1
agents = 1
[load]
rate = "5/s"
jobs = 1
replicas = 1
command = ["sleep", "600"]
[[at]]
t = "2s"
fault = "isolate-agents"
for = "9m"
[[at]]
t = "3s"
fault = "pause"
target = "replica:n1"
for = "9m"
"""


def test_missing_root_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(NetnsUnavailable, match="needs root"):
        check_requirements()


def test_missing_programs_are_named_with_their_packages(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "nsenter").touch(0o755)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NetnsUnavailable, match="needs `ip` and `nft`") as raised:
        check_requirements()
    assert raised.value.hint.endswith("apt-get install iproute2 nftables")


@pytest.mark.netns
def test_root_without_capabilities_gets_an_error_before_anything_starts(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "skerry", "chaos", "run", "minority-leader", "--backend", "netns"]
    ran = subprocess.run(
        ["setpriv", "--bounding-set=-sys_admin", *command], capture_output=True, text=True, cwd=tmp_path
    )
    assert ran.returncode != 0
    assert ran.stderr.startswith("error: cannot create a network namespace")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.netns
async def test_no_namespace_has_a_route_out() -> None:
    async with namespaced_network() as network:
        for namespace in (network.namespaces.hub, *network.namespaces.nodes.values()):
            routes = json.loads(await namespace.run("ip", "-json", "route"))
            assert [route["dst"] for route in routes] == [f"{SUBNET}.0/24"]
            with namespace.entered(), socket.socket(type=socket.SOCK_DGRAM) as probe:
                assert probe.connect_ex(("203.0.113.1", 9)) == errno.ENETUNREACH


@pytest.mark.netns
async def test_overlapping_faults_heal_independently_and_leave_no_rules() -> None:
    async with namespaced_network() as network:
        links = network.backend.links
        await network.connect()
        await links.impair("both", [("n1", "n2"), ("n2", "n1")], CUT)
        await links.impair("one", [("n1", "n2")], CUT)
        await links.heal("both")
        await is_cut(network, {("n1", "n2")})
        await links.heal("one")
        await network.delays(LINKS)  # the same connections recover
        ruleset = await network.namespaces.hub.run("nft", "list ruleset")
        assert "drop" not in ruleset
        assert "counter" not in ruleset
        with pytest.raises(FaultUnsupported):
            await links.impair("reset", [("n1", "n2")], LinkEffect(reset=True))


@pytest.mark.netns
async def test_simultaneous_faults_share_a_transaction_and_a_cancelled_one_heals(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with namespaced_network() as network:
        links, run, transactions = network.backend.links, network.namespaces.hub.run, []

        async def commit_and_cancel(*command: str, lines: list[str]) -> str:
            transactions.append(await run(*command, lines=lines))
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0)
            return ""

        await network.connect()
        with monkeypatch.context() as patch:
            patch.setattr(network.namespaces.hub, "run", commit_and_cancel)
            tasks = [asyncio.create_task(links.impair(name, [("n1", name)], CUT)) for name in ("n2", "n3")]
            await asyncio.wait(tasks)
        assert len(transactions) == 1
        await is_cut(network, {("n1", "n2"), ("n1", "n3")})
        await asyncio.gather(links.heal("n2"), links.heal("n3"))
        await network.delays(LINKS)


async def traffic_during(network: NamespacedNetwork, effect: LinkEffect) -> LinkTraffic:
    """Send 1,000 datagrams of 33 bytes from n1 to a1 during a fault, and return what its heal reports."""
    await network.backend.links.impair("fault", [("n1", "a1")], effect)
    await network.loss_rate(("n1", "a1"), 1_000)
    (traffic,) = await network.backend.links.heal("fault")
    return traffic


@pytest.mark.netns
async def test_counters_report_what_crossed_a_link(monkeypatch: pytest.MonkeyPatch) -> None:
    async with namespaced_network() as network:
        for effect in (CUT, LinkEffect(loss=1.0)):
            traffic = await traffic_during(network, effect)
            assert traffic == LinkTraffic(link=("n1", "a1"), crossed=0, dropped_bytes=33_000)
        lossy = await traffic_during(network, LinkEffect(loss=0.5))
        assert (lossy.crossed, lossy.dropped_bytes) == pytest.approx((16_500, 16_500), rel=0.3)
        monkeypatch.setattr(nft_links.NftLinks, "_fault_rules", lambda *_: [])
        assert (await traffic_during(network, CUT)).crossed == 33_000, "a cut that leaks is noticed"


@pytest.mark.netns
async def test_delay_jitter_bandwidth_and_loss_apply_together_while_the_harness_is_busy() -> None:
    effects = LinkEffect(latency_ms=200), LinkEffect(jitter_ms=20), LinkEffect(bytes_per_s=50_000), LinkEffect(loss=0.5)
    async with namespaced_network() as network:
        for number, effect in enumerate(effects):
            await network.backend.links.impair(f"f{number}", [("n1", "n2")], effect)
        with network.datagram_socket("n1") as sender, network.datagram_socket("n2") as receiver:
            began_s, delays_s = time.monotonic(), {}
            for number in range(100):  # 250 bytes with their headers, or 5 ms each
                sender.sendto(bytes([number]) * 222, receiver.getsockname())
            while select.select([receiver], [], [], 0.8)[0]:  # blocks the event loop
                delays_s[receiver.recv(1)[0]] = time.monotonic() - began_s
    assert 20 <= len(delays_s) <= 80
    assert 0.2 <= min(delay_s - 0.005 * number for number, delay_s in delays_s.items()) < 0.3


@pytest.mark.netns
async def test_cut_drops_delayed_packets_and_a_dead_shaper_is_an_error() -> None:
    async with namespaced_network() as network:
        links, pairs = network.backend.links, [("n1", "a1")]
        await links.impair("delay", pairs, LinkEffect(latency_ms=60_000))
        await network.loss_rate(pairs[0], 1)
        await links.impair("cut", pairs, CUT)
        await links.heal("delay")
        assert await links.heal("cut") == [LinkTraffic(link=pairs[0], crossed=0, dropped_bytes=33)]
        await links.impair("delay", pairs, LinkEffect(latency_ms=10))
        await links._shaper.kill()
        with pytest.raises(NetnsUnavailable, match="delays packets exited"):
            await links.heal("delay")


@pytest.mark.netns
def test_a_scenario_with_loss_delay_jitter_bandwidth_and_a_partition_passes(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text(RUN)
    arguments = ("chaos", "run", str(tmp_path / "run.toml"), "--backend=netns", f"--out={tmp_path / 'run'}")
    result = CliCluster(tmp_path / "unused").json(*arguments)
    assert result["verdict"] == "pass"
    assert result["metrics"]["write_p50_ms"] >= 40, "a commit takes a round trip"
    faults = fault_intervals(read_trace(Path(result["trace"])))
    assert sum(traffic.dropped_bytes for fault in faults for traffic in fault.traffic) > 0


def namespaces_by_process() -> dict[int, set[str]]:
    """Return the network namespaces that each process is in or holds open."""
    found: dict[int, set[str]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            for link in (process / "ns/net", *(process / "fd").iterdir()):
                with contextlib.suppress(OSError):
                    if (target := str(link.readlink())).startswith("net:"):
                        found.setdefault(int(process.name), set()).add(target)
    return found


def output_of(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.mark.root
@pytest.mark.netns
@pytest.mark.soak
def test_a_killed_harness_leaves_nothing_behind(tmp_path: Path) -> None:
    (tmp_path / "endless.toml").write_text(ENDLESS)
    command = [sys.executable, "-m", "skerry", "chaos", "run", "endless.toml", "--backend=netns", "--verbose"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, cwd=tmp_path, env=environment) as harness:
        try:
            assert harness.stderr is not None
            assert any("pause n1" in line for line in harness.stderr)
            (info_file,) = tmp_path.glob("*/cluster/dev.json")
            info = json.loads(info_file.read_text())
            assert "drop" in output_of("nsenter", f"--net={info['netns']['hub']}", "nft", "list ruleset")
            assert "skerry_faults" not in output_of("nft", "list tables")
            assert SUBNET not in output_of("ip", "address")
            users = namespaces_by_process()
            private = users[info["supervisor"]] - users[os.getpid()]
            assert len(private) == 3
            # Held open, so that the kernel cannot give their numbers to new namespaces.
            held = [os.open(f"/proc/{pid}/ns/net", os.O_RDONLY) for pid in (info["supervisor"], *info["pids"].values())]
        finally:
            harness.kill()
    try:
        deadline_s = time.monotonic() + TIMEOUT_S
        while left := [pid for pid, used in namespaces_by_process().items() if used & private and pid != os.getpid()]:
            assert time.monotonic() < deadline_s, f"processes {left} still use the cluster's namespaces"
            time.sleep(0.2)
    finally:
        for descriptor in held:
            os.close(descriptor)
    assert find_cgroups(f"*{info['cluster']}*") == []

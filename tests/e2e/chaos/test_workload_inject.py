"""`skerry chaos inject` on allocations: a role selects the target, packets are dropped, and the counters are shown."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator

import pytest

from chaos.trace.packets.reader import traffic_of
from chaos.trace.reader import read_trace
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from tests.support.faults.injection import injected
from tests.support.numbered_traffic import compare_with_own_record, write_scenario

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

# Each allocation sends datagrams to the other one. Allocation 1 takes the role once it has received one.
PEER = """
import socket, time
index = int(socket.gethostname()[-1])
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", 7000))
sock.setblocking(False)
while True:
    time.sleep(0.02)
    try:
        sock.sendto(b"x", (f"peer-{1 - index}.peer", 7000))
        if sock.recv(1) and index:
            open("chosen", "w").close()
    except OSError:
        pass
"""
# From its first moment, it sends its name to the first addresses of the given subnets, and prints the names it hears.
GREETER = """
import socket, sys, time
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", 7001))
sock.setblocking(False)
heard = {socket.gethostname()}
while True:
    for address in (f"{subnet}.{host}" for subnet in sys.argv[1:] for host in range(2, 20)):
        try:
            with socket.socket(type=socket.SOCK_DGRAM) as sender:
                sender.sendto(socket.gethostname().encode(), (address, 7001))
            name = sock.recv(99).decode()
        except OSError:
            continue
        if name not in heard:
            heard.add(name)
            print("heard", name, flush=True)
    time.sleep(0.05)
"""


def job(name: str, *command: str, **fields: object) -> str:
    spec = {"name": name, "command": command, "minReadySeconds": 0, "terminationGracePeriodSeconds": 0}
    return json.dumps(spec | fields)


def submit(cluster: IsolatedCluster, *jobs: str, wait: bool = True) -> None:
    ran = cluster.run("run", "-", *["--wait"] * wait, stdin="\n---\n".join(jobs))
    assert ran.returncode == 0, ran.stdout + ran.stderr


def output_with(cluster: IsolatedCluster, text: str, *arguments: str) -> str:
    deadline_s = time.monotonic() + 40
    while text not in (output := cluster.run(*arguments).stdout):
        assert time.monotonic() < deadline_s, output
    return output


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[IsolatedCluster]:
    with isolated_cluster(tmp_path_factory.mktemp("inject"), agents=2) as running:
        idle = [
            job(name, "sleep", "600", nodeSelector={"skerry/node": node})
            for name, node in (("left", "a1"), ("right", "a2"))
        ]
        submit(running, job("peer", "python3", "-c", PEER, replicas=2), *idle)
        yield running


def test_inject_reports_what_a_fault_on_allocations_touched(cluster: IsolatedCluster) -> None:
    inject = ("chaos", "inject", "--for", "500ms", "--role", "chosen=test -e chosen")
    result = cluster.json(*inject, "one-way-partition", "--group", "role:chosen", "--group", "rest")
    assert [link for link, count in result["touched"].items() if count] == ["default/peer.1 -> default/peer.0"]

    idle = cluster.run(*inject, "reset", "--target", "job:pe*/any")  # resets affect only TCP
    assert idle.returncode == 6
    assert "touched nothing" in idle.stderr

    partial = cluster.json(*inject, "isolate", "--target", "job:peer/0+job:peer/1+job:left", code=6)
    assert partial["untouched"] == ["default/left.0"]


@pytest.mark.slow
def test_no_packet_passes_between_two_allocations_that_start_during_a_partition(cluster: IsolatedCluster) -> None:
    addresses = [cluster.json("job", "show", name)["allocations"][0]["address"] for name in ("left", "right")]
    subnets = [address.rpartition(".")[0] for address in addresses]
    greeters = [
        job(name, "python3", "-c", GREETER, *subnets, nodeSelector={"skerry/node": node})
        for name, node in (("left-new", "a1"), ("left-far", "a2"), ("other", "a2"))
    ]
    with injected(cluster, "partition", "--group", "job:left*", "--group", "rest"):
        submit(cluster, *greeters)
        assert "heard other" not in output_with(cluster, "heard left-far", "logs", "left-new")
        assert "heard" not in cluster.run("logs", "other").stdout
    output_with(cluster, "heard left-new", "logs", "other")
    cluster.run("stop", "left-new", "left-far", "other")


@pytest.mark.slow
def test_allocation_does_not_start_while_its_pattern_is_paused(cluster: IsolatedCluster) -> None:
    with injected(cluster, "pause", "--target", "job:right*"):
        submit(cluster, job("right-new", "sh", "-c", "echo started; exec sleep 600"), wait=False)
        output_with(cluster, "starting", "job", "show", "right-new")
        time.sleep(1)
        assert cluster.json("job", "show", "right-new")["state"] == "starting"
    output_with(cluster, "started", "logs", "right-new")


@pytest.mark.skipif(not shutil.which("tshark"), reason="needs tshark")
@pytest.mark.slow
def test_trace_agrees_with_a_program_that_numbers_its_messages(cluster: IsolatedCluster, tmp_path) -> None:
    ran = cluster.run("chaos", "run", str(write_scenario(tmp_path)), "--out", str(tmp_path / "run"))
    assert ran.returncode == 0, ran.stdout + ran.stderr
    trace = read_trace(tmp_path / "run")
    traffic = traffic_of(trace)
    assert (traffic.damage, traffic.info.gaps) == ("", ())

    fates = compare_with_own_record(trace, traffic)
    assert len(fates) == 8
    for channel, seen in fates.items():
        assert {"delivered", "delayed"} <= seen, channel
        assert "tcp" in channel or "dropped" in seen, channel
    refusals = (packet for packet in traffic.packets if (packet.kind, packet.target) == ("refuse", "far.0"))
    assert {(packet.protocol, packet.is_forged) for packet in refusals} == {
        ("udp", False),
        ("tcp", False),
        ("tcp", True),
    }

    first_fragments = 'frame.interface_name == "source.0" && udp && !icmp'
    command = ["tshark", "-n", "-o", "ip.defragment:false", "-r", trace.capture, "-Y", first_fragments]
    listed = subprocess.run(command, capture_output=True, check=True).stdout.splitlines()
    assert len(listed) == sum((packet.source, packet.protocol) == ("source.0", "udp") for packet in traffic.packets)

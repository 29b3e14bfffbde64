"""Names, virtual IPs, policy and outbound access on a cluster whose nodes have their own network namespaces."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dns.message
import dns.rrset
import pytest

from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import bridge_name
from chaos.backends.netns.namespaces import Namespace
from skerry.dev.control import DevControl
from tests.integration.sandbox_rig import alive
from tests.support.isolated_cluster import RESOLVER, IsolatedCluster, isolated_cluster

pytestmark = [pytest.mark.root, pytest.mark.netns]

INTERNET = "203.0.113.2"
SERVER = """
import os, socket, sys
server = socket.create_server(("", int(sys.argv[1])))
while True:
    with server.accept()[0] as connection:
        connection.sendall(os.environ["SKERRY_NODE"].encode())
"""
CLIENT = """
import socket, sys
for name in sys.argv[1:]:
    try:
        print(name, socket.create_connection((name, 6379), 10).recv(9).decode())
    except OSError as error:
        print(name, type(error).__name__)
"""


def run(cluster: IsolatedCluster, name: str, node: str, program: str, *arguments: str, **fields: Any) -> None:
    file = cluster.directory.with_name(f"{name}.json")
    command = ["/usr/bin/python3", "-S", "-c", program, *arguments]
    file.write_text(json.dumps({"name": name, "command": command, "nodeSelector": {"at": node}, **fields}))
    cluster.json("run", str(file), "--wait")


def ask(cluster: IsolatedCluster, name: str, node: str, *hosts: str, **fields: Any) -> dict[str, str]:
    """Run a job whose first action is to connect to each host."""
    run(cluster, name, node, CLIENT, *hosts, kind="batch", restartPolicy="Never", **fields)
    return dict(line.split()[-2:] for line in cluster.run("logs", name).stdout.splitlines())


def eventually(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def shell(command: str) -> str:
    return subprocess.run(["sh", "-c", command], check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def sockets() -> Iterator[list[socket.socket]]:
    opened: list[socket.socket] = []
    yield opened
    for each in opened:
        each.close()


def serve_internet(sockets: list[socket.socket]) -> None:
    """Resolve ``db.test`` on the host's loopback, to another machine that has no route back to the nodes."""
    beyond = Namespace.create()
    shell(f"ip link add eth0 up type veth peer name eth0 netns {beyond.path}; ip address add 203.0.113.1/24 dev eth0")
    with beyond.entered():
        shell(f"ip link set eth0 up; ip address add {INTERNET}/24 dev eth0")
        database = socket.create_server((INTERNET, 6379))
    beyond.close()
    resolver = socket.socket(type=socket.SOCK_DGRAM)
    resolver.bind((RESOLVER, 53))
    sockets += [database, resolver]

    def resolve() -> None:
        while True:
            wire, peer = resolver.recvfrom(512)
            response = dns.message.make_response(dns.message.from_wire(wire), recursion_available=True)
            if str(response.question[0]) == "db.test. IN A":
                response.answer.append(dns.rrset.from_text("db.test.", 60, "IN", "A", INTERNET))
            resolver.sendto(response.to_wire(), peer)

    def greet() -> None:
        with database.accept()[0] as connection:
            connection.sendall(b"internet")

    for target in (resolve, greet):
        threading.Thread(target=target, daemon=True).start()


def test_default_job_resolves_names_and_calls_out(tmp_path: Path, sockets: list[socket.socket]) -> None:
    with isolated_cluster(tmp_path, "--set=agent.labels=at=a1", agents=1, node_namespaces=False) as cluster:
        serve_internet(sockets)
        assert ask(cluster, "lookup", "a1", "db.test") == {"db.test": "internet"}
        cluster.json("dev", "stop")
        assert (shell("nft list ruleset"), firewall.forwarding()) == ("", {"lo": "0", "eth0": "0"})


def test_workloads_connect_by_name_across_nodes(tmp_path: Path, sockets: list[socket.socket]) -> None:
    labels = [f"--set={node}:agent.labels=at={node}" for node in ("a1", "a2", "a3")]
    with isolated_cluster(tmp_path, *labels) as cluster:
        assert cluster.info["warnings"] == []
        serve_internet(sockets)
        port = {"name": "main", "containerPort": 6379}
        run(cluster, "redis", "a1", SERVER, "$(SKERRY_PORT_MAIN)", ports=[port | {"hostPort": 7000}])
        run(cluster, "vault", "a2", SERVER, "6379", ports=[port], ingress=[{"labels": {"role": "api"}}])

        names = ("redis", "redis.default", "redis-0.redis", "redis.default.svc.cluster.local")
        assert ask(cluster, "api", "a3", "db.test", *names, "vault", "nobody", labels={"role": "api"}) == {
            "db.test": "internet", **dict.fromkeys(names, "a1"), "vault": "a2", "nobody": "gaierror",
        }  # fmt: skip
        assert ask(cluster, "other", "a3", "vault") == {"vault": "ConnectionRefusedError"}
        assert ask(cluster, "host", "a2", "redis", network="host") == {"redis": "a1"}
        with socket.create_connection((cluster.address_of("a1"), 7000), 10) as connection:
            assert connection.recv(9) == b"a1"

        # Without a control plane, a restarted agent still has the catalog.
        for command in (("kill", "n1"), ("kill", "a3"), ("start", "a3")):
            control(cluster, *command)
        cluster.on_node("a3", "nft", "flush ruleset")
        program = (
            "import socket, subprocess, dns.message, dns.query;"
            "gateway = subprocess.getoutput('ip -4 -br address show type bridge').split()[2].partition('/')[0];"
            "response = dns.query.udp(dns.message.make_query('redis', 'A'), gateway, 0.3);"
            "print(socket.create_connection((str(response.answer[0][0]), 6379), 5).recv(9).decode())"
        )
        eventually(lambda: cluster.on_node("a3", sys.executable, "-c", program).stdout == "a1\n")

        os.kill(cluster.info["supervisor"], signal.SIGKILL)
        eventually(lambda: not any(alive(pid) for pid in (cluster.info["supervisor"], *cluster.info["pids"].values())))
        cluster.json("dev", "stop")
        assert shell("nft list ruleset") == ""
        assert firewall.forwarding() == {"lo": "0", "eth0": "0"}
        assert not any(firewall.has_state(bridge_name(cluster.name, node)) for node in ("a1", "a2", "a3", "uplink"))
        assert cluster.cgroups() == []


def control(cluster: IsolatedCluster, operation: str, name: str) -> None:
    asyncio.run(getattr(DevControl(cluster.directory), operation)(name))

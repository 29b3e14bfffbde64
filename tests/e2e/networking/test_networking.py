"""Addresses, names, virtual IPs, policy and outbound access on real clusters."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dns.message
import dns.rrset
import pytest

from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import bridge_name
from chaos.backends.netns.namespaces import Namespace
from skerry.dev.control import DevControl
from testbed.clusters.isolated_cluster import RESOLVER, IsolatedCluster, isolated_cluster, isolated_network
from testbed.polling import until
from testbed.sandboxer.rig import alive

pytestmark = [pytest.mark.root, pytest.mark.netns]

INTERNET = "203.0.113.2"
LAN_ADDRESS = "192.0.2.1"
SERVER = """
import os, socket, sys
server = socket.create_server(("", int(sys.argv[1])))
while True:
    with server.accept()[0] as connection:
        connection.sendall(os.environ["SKERRY_NODE"].encode())
"""
CLIENT = """
import os, socket, sys
for name in sys.argv[1:]:
    try:
        print(name, socket.create_connection((name, 6379), float(os.environ.get("TIMEOUT", 20))).recv(9).decode())
    except OSError as error:
        print(name, type(error).__name__)
"""
NODE_CLIENT = """
import socket, subprocess, sys, dns.message, dns.query
gateway = subprocess.getoutput("ip -4 -br address show type bridge").split()[2].partition("/")[0]
response = dns.query.udp(dns.message.make_query(sys.argv[1], "A"), gateway, float(sys.argv[2]))
print(socket.create_connection((str(response.answer[0][0]), 6379), 5).recv(9).decode())
"""
SURVEY = """
import socket, subprocess, dns.message, dns.query
gateway = subprocess.getoutput("ip -4 -br address show type bridge").split()[2].partition("/")[0]
virtual, headless = (dns.query.udp(dns.message.make_query(name, "A"), gateway, 5).answer[0] for name in ("web", "bare"))
nodes = {socket.create_connection((str(virtual[0]), 6379), 0.9).recv(9).decode() for _ in range(40)}
print(*sorted(nodes), len(headless))
"""
PEER = """
import os, socket, threading
def serve(connection, source):
    connection.sendall(f"{source[0]} {socket.gethostbyaddr(source[0])[0]} {socket.getfqdn()}\\n".encode())
    while data := connection.recv(99):
        connection.sendall(data)
server = socket.create_server((os.environ["POD_IP"], 6379))
while True:
    threading.Thread(target=serve, args=server.accept()).start()
"""
TALKER = """
import socket, time
connection = socket.create_connection(("peer-0.peer", 6379), 20)
print(connection.recv(999).decode(), end="", flush=True)
while True:
    connection.sendall(b".")
    assert connection.recv(1) == b"."
    socket.create_connection(("peer", 6379), 20).close()
    with open("/out/rounds", "a") as file:
        file.write(".")
    time.sleep(0.05)
"""
POD_IP = {"POD_IP": {"fieldRef": {"fieldPath": "status.podIP"}}}


def run(cluster: IsolatedCluster, name: str, node: str, program: str, *arguments: str, **fields: Any) -> None:
    file = cluster.directory.with_name(f"{name}.json")
    command = ["/usr/bin/python3", "-S", "-c", program, *arguments]
    file.write_text(json.dumps({"name": name, "command": command, "nodeSelector": {"at": node}, **fields}))
    cluster.json("run", str(file), "--wait")


def ask(cluster: IsolatedCluster, name: str, node: str, *hosts: str, **fields: Any) -> dict[str, str]:
    """Run a job whose first action is to connect to each host."""
    run(cluster, name, node, CLIENT, *hosts, kind="batch", restartPolicy="Never", **fields)
    return dict(line.split()[-2:] for line in cluster.run("logs", name).stdout.splitlines())


def shell(command: str) -> str:
    return subprocess.run(["sh", "-c", command], check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def sockets() -> Iterator[list[socket.socket]]:
    opened: list[socket.socket] = []
    yield opened
    for connection in opened:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)  # this wakes the thread that waits on it
        connection.close()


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
            if not wire:
                return
            response = dns.message.make_response(dns.message.from_wire(wire), recursion_available=True)
            if str(response.question[0]) == "db.test. IN A":
                response.answer.append(dns.rrset.from_text("db.test.", 60, "IN", "A", INTERNET))
            resolver.sendto(response.to_wire(), peer)

    def greet() -> None:
        with database.accept()[0] as connection:
            connection.sendall(b"internet")

    for target in (resolve, greet):
        threading.Thread(target=target, daemon=True).start()


def allocation(cluster: IsolatedCluster, job: str) -> dict[str, Any]:
    return dict(cluster.json("job", "show", job)["allocations"][0])


def is_open(address: str, port: int, source: str = "") -> bool:
    with contextlib.suppress(OSError), socket.create_connection((address, port), 0.5, (source, 0)):
        return True
    return False


@contextlib.contextmanager
def on_neighbour() -> Iterator[None]:
    """Move the thread to a machine on the local network, which routes everything through `LAN_ADDRESS`."""
    with contextlib.closing(Namespace.create()) as neighbour:
        shell(f"ip link add lan0 up type veth peer name lan0 netns {neighbour.path}")
        shell(f"ip address add {LAN_ADDRESS}/24 dev lan0 && echo 1 >/proc/sys/net/ipv4/conf/lan0/forwarding")
        with socket.create_server((LAN_ADDRESS, 0)) as witness, neighbour.entered():
            shell("ip link set lan0 up && ip address add 192.0.2.2/24 dev lan0")
            shell(f"ip route add default via {LAN_ADDRESS}")
            until(lambda: is_open(*witness.getsockname()))
            yield
        shell("ip link delete lan0")


def report_as_gateway(cluster: IsolatedCluster, source: str) -> None:
    tls = ssl.create_default_context(cafile=cluster.info["ca_file"])
    api = cluster.info["apis"]["n1"].removeprefix("https://")
    token = (cluster.directory / "token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    connection = http.client.HTTPSConnection(api, timeout=30, source_address=(source, 0), context=tls)
    with contextlib.closing(connection):
        connection.request("POST", "/v1/traffic", json.dumps({"gateway": "edge", "interval_ms": 1000}), headers)
        assert connection.getresponse().status == 200


def machine_state() -> str:
    return shell("ip -br link; ip route show table all type unreachable; ip -4 route; iptables -S; nft list tables")


@pytest.mark.slow
def test_plain_cluster_works_behind_dockers_firewall_and_leaves_nothing(
    tmp_path: Path, sockets: list[socket.socket]
) -> None:
    cluster = IsolatedCluster(tmp_path / "dev")
    with isolated_network():
        serve_internet(sockets)
        shell("iptables -P FORWARD DROP; iptables -N DOCKER-USER; iptables -A FORWARD -j DOCKER-USER")
        before = machine_state()
        try:
            labels = [f"--set={node}:agent.labels=at={node}" for node in ("a1", "a2")]
            assert cluster.start("--replicas=1", "--agents=2", "--no-ui", *labels)["warnings"] == []
            run(cluster, "redis", "a1", SERVER, "6379", ports=[{"containerPort": 6379}])
            answers = ask(cluster, "lookup", "a2", "db.test", "redis", "redis-0.redis")
            assert answers == {"db.test": "internet", "redis": "a1", "redis-0.redis": "a1"}
            dynamic_port = allocation(cluster, "redis")["ports"][0]["hostPort"]
            assert is_open("127.0.0.1", dynamic_port)
            with on_neighbour():
                assert not is_open(LAN_ADDRESS, dynamic_port)
            resolver = firewall.resolver_pid(bridge_name(cluster.name, "a1"))
        finally:
            cluster.json("dev", "stop")
        assert (machine_state(), firewall.forwarding()) == (before, {"lo": "0", "eth0": "0"})
        assert resolver
        until(lambda: not alive(resolver))


@pytest.mark.slow
def test_allocation_has_one_address_that_outlives_agents_and_replicas(tmp_path: Path) -> None:
    (out := tmp_path / "out").mkdir(mode=0o777)
    out.chmod(0o777)
    labels = [f"--set={node}:agent.labels=at={node}" for node in ("a1", "a2")]
    with isolated_cluster(tmp_path, *labels, f"--host-path={out}", agents=2) as cluster:
        run(cluster, "peer", "a1", PEER, env=POD_IP, ingress=[{"labels": {"role": "talker"}}])
        address = allocation(cluster, "peer")["address"]
        cluster.json("job", "restart", "peer", "--wait")
        assert allocation(cluster, "peer")["address"] == address
        wait = "import socket; socket.create_connection(('peer', 6379), 20)"
        run(
            cluster, "talker", "a2", TALKER, labels={"role": "talker"},
            initContainers=[{"name": "wait", "command": ["/usr/bin/python3", "-S", "-c", wait]}],
            volumes=[{"name": "out", "hostPath": {"path": str(out)}}],
            volumeMounts=[{"name": "out", "mountPath": "/out"}],
        )  # fmt: skip

        def talks_on() -> None:
            rounds = out / "rounds"
            until(rounds.exists)
            before = rounds.stat().st_size
            until(lambda: rounds.stat().st_size > before + 3)

        talks_on()
        talker = allocation(cluster, "talker")
        names = [f"{job}-0.{job}.default.svc.cluster.local" for job in ("talker", "peer")]
        assert cluster.run("logs", "talker").stdout.split()[-3:] == [talker["address"], *names]
        assert cluster.on_node("a2", "bash", "-c", f": </dev/tcp/{address}/6379").returncode == 0
        for command in (("kill", "n1"), ("kill", "a1"), ("kill", "a2"), ("start", "a1"), ("start", "a2")):
            control(cluster, *command)
            talks_on()
        control(cluster, "start", "n1")
        until(lambda: cluster.run("job", "show", "talker").returncode == 0)
        talks_on()
        assert (talker["restarts"], allocation(cluster, "talker")["epoch"]) == (0, talker["epoch"])
        assert alive(talker["pid"]), "it would have exited at the first error"


@pytest.mark.slow
def test_provisional_work_gets_addresses_and_names_and_keeps_them_in_the_merge(tmp_path: Path) -> None:
    labels = [f"--set={node}:agent.labels=at={node}" for node in ("a1", "a2")]
    with isolated_cluster(tmp_path, *labels, "--no-gateway", replicas=3, agents=2) as cluster:
        run(cluster, "old", "a1", SERVER, "6379", consistency="available")
        for replica in ("n2", "n3"):
            control(cluster, "kill", replica)
        cluster.environment |= {"SKERRY_ADDRESS": cluster.info["apis"]["n1"]}
        cluster.environment |= {"SKERRY_TOKEN_FILE": str(cluster.directory / "token")}
        cluster.environment |= {"SKERRY_CA_FILE": cluster.info["ca_file"]}
        until(lambda: "provisional" in cluster.run("job", "show", "old").stdout)
        run(cluster, "new", "a1", SERVER, "6379", consistency="available", ingress=[{"labels": {"role": "api"}}])
        before = {job: allocation(cluster, job)["address"] for job in ("old", "new")}
        assert before["old"] != before["new"]
        answers = ask(cluster, "api", "a2", "old", "new-0.new", consistency="available", labels={"role": "api"})
        assert answers == {"old": "a1", "new-0.new": "a1"}
        control(cluster, "start", "n2")
        until(lambda: "adopted" in cluster.run("job", "history", "new").stdout)
        assert {job: allocation(cluster, job)["address"] for job in before} == before
        assert ask(cluster, "later", "a2", "new", labels={"role": "api"}) == {"new": "a1"}


def test_workloads_connect_by_name_across_nodes(tmp_path: Path, sockets: list[socket.socket]) -> None:
    labels = [f"--set={node}:agent.labels=at={node}" for node in ("a1", "a2", "a3")]
    with isolated_cluster(tmp_path, *labels) as cluster:
        assert cluster.info["warnings"] == []
        serve_internet(sockets)
        port = {"name": "main", "containerPort": 6379}
        ports = [port | {"hostPort": 7000}, port | {"name": "dynamic"}]
        run(cluster, "redis", "a1", SERVER, "$(SKERRY_PORT_MAIN)", ports=ports)
        run(cluster, "vault", "a2", SERVER, "6379", ports=[port], ingress=[{"labels": {"role": "api"}}])

        names = ("redis", "redis.default", "redis-0.redis", "redis.default.svc.cluster.local")
        assert ask(cluster, "api", "a3", "db.test", *names, "vault", "nobody", labels={"role": "api"}) == {
            "db.test": "internet", **dict.fromkeys(names, "a1"), "vault": "a2", "nobody": "gaierror",
        }  # fmt: skip
        assert ask(cluster, "other", "a3", "vault", env={"TIMEOUT": "1.5"}) == {"vault": "TimeoutError"}
        assert ask(cluster, "host", "a2", "redis", network="host") == {"redis": "a1"}
        with socket.create_connection((cluster.address_of("a1"), 7000), 10) as connection:
            assert connection.recv(9) == b"a1"

        # A dynamic port accepts this machine, and another address only once a gateway has reported from it.
        dynamic = cluster.address_of("a1"), allocation(cluster, "redis")["ports"][1]["hostPort"]
        edge = cluster.gateway.removesuffix("254") + "100"
        shell(f"ip address add {edge}/32 dev lo")
        assert (is_open(*dynamic), is_open(*dynamic, edge)) == (True, False)
        report_as_gateway(cluster, edge)
        until(lambda: is_open(*dynamic, edge))
        with socket.create_server((cluster.gateway, 0)) as for_nodes, on_neighbour():
            assert not is_open(*for_nodes.getsockname())

        # Without a control plane, a restarted agent still has the catalog.
        for command in (("kill", "n1"), ("kill", "a3"), ("start", "a3")):
            control(cluster, *command)
        cluster.on_node("a3", "nft", "flush ruleset")
        until(lambda: cluster.on_node("a3", sys.executable, "-c", NODE_CLIENT, "redis", "0.3").stdout == "a1\n")
        assert is_open(*dynamic, edge)

        os.kill(cluster.info["supervisor"], signal.SIGKILL)
        until(lambda: not any(alive(pid) for pid in (cluster.info["supervisor"], *cluster.info["pids"].values())))
        cluster.json("dev", "stop")
        assert shell("nft list ruleset") == ""
        assert firewall.forwarding() == {"lo": "0", "eth0": "0"}
        assert not any(firewall.has_state(bridge_name(cluster.name, node)) for node in ("a1", "a2", "a3", "uplink"))
        assert cluster.cgroups() == []


def control(cluster: IsolatedCluster, operation: str, name: str) -> None:
    asyncio.run(getattr(DevControl(cluster.directory), operation)(name))


@pytest.mark.slow
def test_node_reaches_a_new_service_before_the_next_batch_and_an_unused_one_when_cut_off(tmp_path: Path) -> None:
    settings = ["--set=links.catalog_messages_per_s=0"]
    for node in ("a1", "a2"):
        settings += [f"--set={node}:agent.labels=at={node}", f"--set={node}:agent.chaos_listen="]
    with isolated_cluster(tmp_path, "--no-gateway", *settings, agents=2) as cluster:
        probe = {"tcpSocket": {"port": 6379}, "periodSeconds": 1}
        for name in ("unused", "redis"):
            run(cluster, name, "a1", SERVER, "6379", ports=[{"containerPort": 6379}], readinessProbe=probe)
        assert ask(cluster, "client", "a2", "redis") == {"redis": "a1"}
        control(cluster, "kill", "n1")
        assert cluster.on_node("a2", sys.executable, "-c", NODE_CLIENT, "unused", "10").stdout == "a1\n"


@pytest.mark.slow
def test_node_with_a_partial_catalog_reaches_services_at_first_use_and_keeps_them(tmp_path: Path) -> None:
    settings = ["--set=links.catalog_bytes_per_s=0"]
    for node in ("a1", "a2"):
        settings += [f"--set={node}:agent.labels=at={node}", f"--set={node}:agent.chaos_listen="]
    with isolated_cluster(tmp_path, "--no-gateway", *settings, agents=2) as cluster:
        probe = {"tcpSocket": {"port": 6379}, "periodSeconds": 1}
        for name in ("first", "unused"):
            run(cluster, name, "a1", SERVER, "6379", ports=[{"containerPort": 6379}], readinessProbe=probe)
        run(cluster, "bare", "a1", SERVER, "6379", readinessProbe=probe)
        assert ask(cluster, "client", "a2", "bare") == {"bare": "a1"}
        without_lookup = "import socket; print(socket.create_connection(('242.64.0.1', 6379), 10).recv(9).decode())"
        assert cluster.on_node("a2", sys.executable, "-c", without_lookup).stdout == "a1\n"
        control(cluster, "kill", "a2")
        control(cluster, "start", "a2")
        assert ask(cluster, "second-client", "a2", "first") == {"first": "a1"}
        control(cluster, "kill", "n1")
        for name, answer in (("bare", "a1\n"), ("unused", "")):
            assert cluster.on_node("a2", sys.executable, "-c", NODE_CLIENT, name, "10").stdout == answer


@pytest.mark.slow
def test_cut_off_node_prefers_the_copies_that_it_reaches(tmp_path: Path) -> None:
    with isolated_cluster(tmp_path, "--no-gateway") as cluster:

        def wait_for_survey(expected: str) -> None:
            """Wait for the nodes behind a virtual IP, and the number of addresses of a headless service."""
            survey = ("a1", sys.executable, "-c", SURVEY)
            until(lambda: cluster.on_node(*survey), accept=lambda ran: ran.stdout.strip() == expected, pause_s=1)

        everywhere = {"kind": "system", "nodeSelector": {}}
        run(cluster, "web", "", SERVER, "6379", ports=[{"containerPort": 6379}], **everywhere)
        run(cluster, "bare", "", SERVER, "6379", ingress=[{"labels": {"role": "api"}}], **everywhere)
        wait_for_survey("a1 a2 a3 3")
        drop = f"ip saddr {{ {cluster.gateway}, {cluster.address_of('a3')} }} drop"
        rules = f"table ip cut {{ chain cut {{ type filter hook prerouting priority -400; {drop}; }}; }}"
        assert cluster.on_node("a1", "nft", rules).returncode == 0
        wait_for_survey("a1 a2 2")
        cluster.on_node("a1", "nft", "delete table ip cut")
        wait_for_survey("a1 a2 a3 3")

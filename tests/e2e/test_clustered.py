"""The manifests in ``examples/clustered``, with Debian's builds, on three nodes with their own network namespaces.

The tests share one cluster. They poll for every state, because these programs may hold an election at any time.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.clusters.isolated_cluster import IsolatedCluster
from testbed.polling import until
from tests.support import images
from tests.support.budget import SOAK
from tests.support.clusters.clustered_examples import CLUSTERED, SETTLE_S, addresses, output, start, wait_for_output
from tests.support.clusters.commands import WAIT, allocations, nodes_of, succeed
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.netns]

NODES = {"a1", "a2", "a3"}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("certificates") / "etcd-peer"
    subprocess.run([CLUSTERED / "etcd-certificates.sh", directory], check=True)
    return directory


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, certificates: Path) -> Iterator[IsolatedCluster]:
    """A cluster on which etcd and Sentinel are starting. The Sentinels find their replicas while etcd is tested."""
    layouts = {"library/redis:7": images.stock("redis"), "coreos/etcd:v3.5.17": images.stock("etcd")}
    if SOAK:
        layouts["library/zookeeper:3.8"] = images.stock("zookeeper")
    with cluster_with_images(tmp_path_factory.mktemp("clustered"), layouts) as running:
        succeed(running, "secret", "put", "etcd-peer", "--from-file", str(certificates))
        succeed(running, "secret", "put", "redis", "password=open-sesame")
        succeed(running, "run", str(CLUSTERED / "etcd.yaml"), str(CLUSTERED / "redis-sentinel.yaml"))
        yield running


def restart(cluster: IsolatedCluster, job: str) -> None:
    """Restart a job, and check that every allocation was replaced."""
    before = {allocation["pid"] for allocation in allocations(cluster, job)}
    succeed(cluster, "job", "restart", job, *WAIT)
    assert before.isdisjoint(allocation["pid"] for allocation in allocations(cluster, job))


def etcdctl(cluster: IsolatedCluster, *arguments: str) -> str:
    """Repeat a command until it succeeds."""

    def attempt() -> str:
        ran = cluster.run("exec", "etcd", "--", "etcdctl", *arguments)
        print(ran.stderr)
        return ran.stdout if ran.returncode == 0 else ""

    return str(until(attempt, timeout_s=SETTLE_S))


def test_etcd_with_peer_certificates_survives_a_rolling_restart(cluster: IsolatedCluster) -> None:
    start(cluster, "etcd")
    assert nodes_of(cluster, "etcd") == NODES
    etcdctl(cluster, "put", "greeting", "hello")
    restart(cluster, "etcd")
    health = json.loads(etcdctl(cluster, "endpoint", "health", "--cluster", "--write-out=json"))
    assert [member["health"] for member in health] == [True] * 3
    assert etcdctl(cluster, "get", "greeting").split() == ["greeting", "hello"]


def test_etcd_rejects_the_peer_certificate_from_another_address(cluster: IsolatedCluster, certificates: Path) -> None:
    start(cluster, "etcd")
    address, member = addresses(cluster, "etcd").popitem()
    credentials = ("--cert", str(certificates / "tls.crt"), "--key", str(certificates / "tls.key"))
    call = ("curl", "--insecure", "--noproxy", "*", "--max-time", "30", f"https://{address}:2380/version")
    assert cluster.on_node("a1", *call, *credentials).returncode != 0
    subnet = next(node["subnet"] for node in cluster.json("node", "ls")["nodes"] if node["id"] == "a1")
    prefix = subnet.rpartition(".")[0]
    rejection = rf'rejected connection from "{prefix}\.[01]:.*does not match any of DNSNames'
    until(lambda: any(re.search(rejection, line["text"]) for line in cluster.json("logs", member)["lines"]))
    succeed(cluster, "stop", "etcd")  # its leader takes seconds to exit, which would delay the teardown


def wait_for_sentinels(cluster: IsolatedCluster) -> str:
    """Wait until every Sentinel reaches both others and both replicas. Return the primary's address."""
    script = """
        for index in 0 1 2; do
          for group in master replicas sentinels; do
            redis-cli -h sentinel-$index.sentinel -p 26379 sentinel $group main | grep -A1 -x flags
          done
        done | grep -xE 'master|slave|sentinel' | xargs
        redis-cli -p 26379 sentinel get-master-addr-by-name main
    """
    return wait_for_output(cluster, "sentinel", script, r"(?:master slave slave sentinel sentinel\s){3}(\S+)")[1]


def wait_for_replication(cluster: IsolatedCluster, value: str) -> None:
    """Write to the primary that the Sentinels name, until both replicas acknowledge the write."""
    script = f"""
        primary=$(redis-cli -p 26379 sentinel get-master-addr-by-name main | head -n 1)
        printf 'set {value} {value}\\nwait 2 1000\\n' | redis-cli -h $primary
    """
    wait_for_output(cluster, "sentinel", script, r"OK\n2\n")


def test_sentinel_replaces_a_frozen_primary_and_survives_a_rolling_restart(cluster: IsolatedCluster) -> None:
    start(cluster, "redis-sentinel")
    assert nodes_of(cluster, "redis") == nodes_of(cluster, "sentinel") == NODES
    wait_for_replication(cluster, "before")
    old = wait_for_sentinels(cluster)
    servers = addresses(cluster, "redis")
    assert "NOAUTH" in output(cluster, servers[old], "env -u REDISCLI_AUTH redis-cli get before")

    succeed(cluster, "exec", servers[old], "--", "sh", "-c", "kill -STOP $(pidof redis-server)")
    others = "|".join(re.escape(address) for address in servers if address != old)
    ask = "for i in 0 1 2; do redis-cli -h sentinel-$i.sentinel -p 26379 sentinel get-master-addr-by-name main; done"
    new = wait_for_output(cluster, "sentinel", ask, rf"({others})\n6379\n(\1\n6379\n){{2}}")[1]
    assert output(cluster, servers[new], "redis-cli get before") == "before\n"
    output(cluster, servers[old], "kill -KILL $(pidof redis-server)")
    wait_for_replication(cluster, "failover")

    restart(cluster, "redis")
    restart(cluster, "sentinel")
    wait_for_sentinels(cluster)
    wait_for_replication(cluster, "after")
    read = "for i in 0 1 2; do redis-cli -h redis-$i.redis mget before failover after; done"
    wait_for_output(cluster, "sentinel", read, r"(before\nfailover\nafter\n){3}")


@pytest.mark.soak
def test_redis_cluster_forms_and_survives_a_rolling_restart(cluster: IsolatedCluster) -> None:
    start(cluster, "redis-cluster")
    assert nodes_of(cluster, "redis-cluster") == NODES
    keys = "a b c"  # one in each shard
    write = f"for key in {keys}; do redis-cli -c set $key $key; done"
    wait_for_output(cluster, "redis-cluster", write, r"(OK\n){3}")
    assert "MOVED" in output(cluster, "redis-cluster", f"for key in {keys}; do redis-cli get $key; done")

    restart(cluster, "redis-cluster")
    check = "redis-cli --cluster check 127.0.0.1:6379"
    wait_for_output(cluster, "redis-cluster", check, r"(?s)(1 keys [^\n]* 1 slaves.*){3}All nodes agree.*All 16384")
    read = f"for key in {keys}; do redis-cli -c get $key; done"
    wait_for_output(cluster, "redis-cluster", read, r"a\nb\nc\n")
    members = re.findall(r"(\S+):6379@", output(cluster, "redis-cluster", "redis-cli cluster nodes"))
    assert sorted(members) == sorted(addresses(cluster, "redis-cluster"))


def zookeeper_epoch(cluster: IsolatedCluster) -> int:
    """Wait for one leader and two followers. Return the leader's epoch, which is the upper half of its last zxid."""
    script = "for i in 0 1 2; do echo srvr | nc zookeeper-$i.zookeeper 2181 | grep -E 'Zxid|Mode' | xargs; done"
    modes = r"(?s)(?=(?:.*Mode: follower){2}).*Zxid: (\w+) Mode: leader"
    return int(wait_for_output(cluster, "zookeeper", script, modes)[1], 16) >> 32


@pytest.mark.soak
def test_zookeeper_elects_a_leader_and_survives_a_rolling_restart(cluster: IsolatedCluster) -> None:
    start(cluster, "zookeeper")
    assert nodes_of(cluster, "zookeeper") == NODES
    epoch = zookeeper_epoch(cluster)
    wait_for_output(cluster, "zookeeper.0", "zkCli.sh create /greeting hello 2>&1", "Created /|already exists")
    restart(cluster, "zookeeper")
    assert zookeeper_epoch(cluster) > epoch
    wait_for_output(cluster, "zookeeper.2", "zkCli.sh get /greeting", r"(?m)^hello$")

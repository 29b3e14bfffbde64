"""The example stack and Kubernetes manifests, from images, on three nodes with their own network namespaces.

The tests share one cluster and run in order. The last one stops it.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster.config.settings import LeaseSection
from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import IsolatedCluster
from testbed.polling import until
from testbed.sandboxer.rig import alive
from tests.support import images
from tests.support.clusters.commands import WAIT, allocations, control, nodes_of, succeed
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.netns]

STACK = EXAMPLES / "stack"
NODES = ("a1", "a2", "a3")
LOAD = """
import collections, signal, time, urllib.request
results, running = collections.Counter(), [True]
signal.signal(signal.SIGTERM, lambda *_: running.clear())
while running:
    for host in ("web:8000", "nginx"):
        try:
            with urllib.request.urlopen(f"http://{host}/", timeout=10) as response:
                result = f"{host} {response.read().decode().split()[1][1:]}"
        except Exception as error:
            result = f"{host} FAILED {error!r}"
        results[result] += 1
        if results[result] == 1:
            print(result, flush=True)
    time.sleep(0.02)
print("total", results.total())
"""
STATEFUL_SET = """
apiVersion: v1
kind: Secret
metadata: {name: store}
data: {token: czNjcjN0}
---
apiVersion: v1
kind: Service
metadata: {name: peers}
spec: {clusterIP: None, selector: {app: store}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: second}
spec: {selector: {statefulset.kubernetes.io/pod-name: store-1}, ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: store}
spec:
  rules:
    - host: store.example.com
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: second, port: {number: 80}}}}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  serviceName: peers
  replicas: 2
  selector: {matchLabels: {app: store}}
  template:
    metadata: {labels: {app: store}}
    spec:
      nodeSelector: {kubernetes.io/os: linux, kubernetes.io/arch: %s}
      containers:
        - name: main
          image: busybox:1
          command: [sh, -c, 'echo $(hostname) $TOKEN >>/data/index.html; trap exit TERM; httpd -f -h /data & wait']
          env: [{name: TOKEN, valueFrom: {secretKeyRef: {name: store, key: token}}}]
          readinessProbe: {tcpSocket: {port: 80}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"""
SELF_AWARE_POD = """
apiVersion: v1
kind: Secret
metadata: {name: facts}
stringData: {token: s3cr3t}
---
apiVersion: v1
kind: Pod
metadata: {name: facts, labels: {zone: north}, annotations: {build: 'a "b"'}}
spec:
  restartPolicy: Never
  serviceAccountName: reader
  hostname: primary
  subdomain: members
  hostAliases: [{ip: 192.0.2.7, hostnames: [legacy, legacy.test]}]
  dnsConfig: {searches: [members.default.svc.cluster.local], options: [{name: ndots, value: "2"}]}
  containers:
    - name: main
      image: busybox:1
      command: [sh, -c]
      args:
        - >-
          echo $ZONE $ACCOUNT $MEMORY; hostname; grep legacy /etc/hosts; grep options /etc/resolv.conf;
          for file in /all/annotations /all/private/token /cpu; do cat $file; echo; done;
          touch /part/file; ls /whole/north;
          until nslookup primary.members.default.svc.cluster.local | grep -qw $IP; do sleep 0.1; done
      resources: {requests: {cpu: 125m}, limits: {memory: 64Mi}}
      env:
        - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['zone']"}}}
        - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
        - {name: MEMORY, valueFrom: {resourceFieldRef: {containerName: main, resource: limits.memory, divisor: 1Mi}}}
      volumeMounts:
        - {name: all, mountPath: /all}
        - {name: cpu, mountPath: /cpu, subPath: request}
        - {name: scratch, mountPath: /whole}
        - {name: scratch, mountPath: /part, subPathExpr: $(ZONE)}
  volumes:
    - {name: scratch, emptyDir: {}}
    - name: cpu
      downwardAPI:
        items: [{path: request, resourceFieldRef: {containerName: main, resource: requests.cpu, divisor: 1m}}]
    - name: all
      projected:
        sources:
          - serviceAccountToken: {path: token}
          - secret: {name: facts, items: [{key: token, path: private/token}]}
          - downwardAPI: {items: [{path: annotations, fieldRef: {fieldPath: metadata.annotations}}]}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    """The running stack, with a note in it. Nothing is on a3 yet, so that a3 can be drained later."""
    layouts = {f"library/{name}:{tag}": images.stock(name) for name, tag in images.STOCK_TAGS.items()}
    with cluster_with_images(tmp_path_factory.mktemp("stack"), layouts, replicas=3) as running:
        running.json("node", "cordon", "a3")
        succeed(running, "run", *map(str, sorted(STACK.glob("*.yaml"))), *WAIT)
        running.json("node", "uncordon", "a3")
        visit(running, note=b"it's kept")
        yield running


def shell(command: str) -> str:
    return subprocess.run(["sh", "-c", command], check=True, stdout=subprocess.PIPE, text=True).stdout


def front_door(cluster: IsolatedCluster) -> str:
    return f"http://{cluster.address_of(*nodes_of(cluster, 'nginx'))}:8080/"


def visit(cluster: IsolatedCluster, url: str = "", note: bytes | None = None) -> dict[str, Any]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url or front_door(cluster), note, timeout=30) as response:
        return dict(json.load(response))


def edited(name: str, old: str, new: str) -> str:
    text = (STACK / f"{name}.yaml").read_text()
    assert old in text
    return text.replace(old, new)


def test_parts_start_once_and_connect_by_name(cluster: IsolatedCluster) -> None:
    placed = {job: allocations(cluster, job) for job in ("postgres", "redis", "web", "nginx")}
    assert {allocation["attempt"] for job in placed.values() for allocation in job} == {1}
    assert visit(cluster) | {"message": ""} == {"message": "", "visits": 2, "notes": ["it's kept"]}
    psql = ("psql", "-U", "postgres", "-Atc", "SELECT * FROM notes")
    assert succeed(cluster, "exec", "postgres", "--", *psql) == "it's kept\n"
    assert "image-locality" in json.dumps(cluster.json("explain", "redis"))


def test_update_and_drain_under_load_drop_no_request(cluster: IsolatedCluster) -> None:
    load = {"name": "load", "command": ["/usr/bin/python3", "-c", LOAD], "nodeSelector": {"skerry/node": "a1"}}
    succeed(cluster, "run", "-", stdin=json.dumps(load))
    until(lambda: "nginx" in cluster.run("logs", "load").stdout)
    cluster.json("node", "cordon", "a1")
    cluster.json("node", "cordon", "a2")  # so the load crosses nodes, and the drain has something to move
    succeed(cluster, "run", "-", *WAIT, stdin=edited("web", "GREETING: Hello", "GREETING: Welcome"))
    assert "a3" in nodes_of(cluster, "web")
    cluster.json("node", "uncordon", "a1")
    cluster.json("node", "uncordon", "a2")
    cluster.json("node", "drain", "a3", "--wait")
    assert nodes_of(cluster, "web") <= {"a1", "a2"}
    cluster.json("stop", "load")
    output = until(lambda: re.search(r"(?s).*total \d+", cluster.run("logs", "load").stdout))[0]
    assert "FAILED" not in output
    assert all(f"{host} {word}" in output for host in ("web:8000", "nginx") for word in ("Hello", "Welcome"))
    cluster.json("node", "uncordon", "a3")


def test_kubernetes_manifests(cluster: IsolatedCluster) -> None:
    succeed(cluster, "run", str(EXAMPLES / "kubernetes.yaml"), "-", *WAIT, stdin=STATEFUL_SET % images.ARCHITECTURE)
    hosts = "www:8080 store-0.peers store-1.peers.default.svc.cluster.local" + 6 * " second"
    script = f"for host in {hosts}; do until wget -qO- $host; do sleep 0.1; done; done"
    client = {"name": "client", "kind": "batch", "image": "busybox:1", "command": ["sh", "-c", script]}
    succeed(cluster, "run", "-", *WAIT, stdin=json.dumps(client))
    output = succeed(cluster, "logs", "client")
    assert re.findall(r"Hello from Skerry|store-\d \w+", output) == [
        "Hello from Skerry", "store-0 s3cr3t", *7 * ["store-1 s3cr3t"],
    ]  # fmt: skip
    second = cluster.json("service", "show", "second")
    assert (second["total"], [endpoint["allocation"] for endpoint in second["endpoints"]]) == (1, ["default/store.1"])
    request = urllib.request.Request(cluster.info["gateway_url"], headers={"Host": "store.example.com"})
    for _ in range(4):
        with urllib.request.urlopen(request, timeout=60) as response:
            assert response.read() == b"store-1 s3cr3t\n"
    assert re.findall(r"data-store-\d", succeed(cluster, "volume", "ls")) == ["data-store-0", "data-store-1"]
    first, second = allocations(cluster, "store")
    assert first["epoch"] < second["epoch"], "a StatefulSet starts in order"


def test_pod_gets_its_names_and_facts(cluster: IsolatedCluster) -> None:
    succeed(cluster, "run", "-", *WAIT, stdin=SELF_AWARE_POD)
    output = succeed(cluster, "logs", "facts").replace("[default/facts.0] ", "")
    names = ["primary", "192.0.2.7\tlegacy\tlegacy.test", "options ndots:2"]
    assert output.splitlines() == ["north reader 64", *names, r'build="a \"b\""', "s3cr3t", "125", "file"]


def test_probe_hook_and_storage_limit_apply_inside_an_image(cluster: IsolatedCluster) -> None:
    common = {"image": "busybox:1", "restartPolicy": "Never"}
    unhealthy = common | {
        "name": "unhealthy",
        "command": ["sh", "-c", "trap 'cat /tmp/hook; exit' TERM; touch /tmp/up; sleep 600 & wait"],
        "envFrom": [{"secretRef": {"name": "postgres"}}],
        "startupProbe": {"exec": {"command": ["test", "-e", "/tmp/up"]}, "timeoutSeconds": 20},
        "livenessProbe": {
            "exec": {"command": ["sh", "-c", "echo $password; exit 3"]}, "failureThreshold": 1, "timeoutSeconds": 20,
        },
        "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", "echo preStop ran >/tmp/hook"]}}},
    }  # fmt: skip
    big = common | {
        "name": "big",
        "command": ["sh", "-c", "head -c 3000000 /dev/urandom >/bin/big; sleep 600"],
        "resources": {"limits": {"ephemeral-storage": "1Mi"}},
    }
    succeed(cluster, "run", "-", stdin=f"{json.dumps(unhealthy)}\n---\n{json.dumps(big)}")
    ends = {
        job: until(
            lambda job=job: [allocation["exit"] for allocation in allocations(cluster, job) if allocation.get("exit")]
        )[0]
        for job in ("unhealthy", "big")
    }
    assert ends["unhealthy"]["detail"].endswith("exited with code 3: output withheld, because the job uses secrets")
    assert "preStop ran" in succeed(cluster, "logs", "unhealthy")
    assert "it exceeded its ephemeral-storage of 1Mi" in ends["big"]["detail"]
    assert (
        shell(f"grep -rlF --devices=skip only-an-example {cluster.directory}/n* {cluster.directory}/trace || :") == ""
    )


def test_data_survives_an_agent_restart_and_an_update(cluster: IsolatedCluster) -> None:
    url = front_door(cluster)
    visits = visit(cluster, url)["visits"]
    before = {job: allocations(cluster, job)[0] for job in ("postgres", "redis")}
    control(cluster, "kill", "a1", "a2")
    control(cluster, "start", "a1", "a2")
    logs = [cluster.directory / f"logs/{node}.log" for node in ("a1", "a2")]
    until(lambda: all(log.read_text().count("sandboxer connected") == 2 for log in logs))
    assert visit(cluster, url)["visits"] == visits + 1

    updates = (edited(job, "readinessProbe:", "shutdown_delay_seconds: 0\nreadinessProbe:") for job in before)
    succeed(cluster, "run", "-", *WAIT, stdin="---\n".join(updates))
    for job, old in before.items():
        (new,) = allocations(cluster, job)
        assert (new["node"], new["attempt"]) == (old["node"], old["attempt"] + 1)
    assert "fast shutdown request" in shell(f"cat {cluster.directory}/a*/*/*postgres*/stderr")  # the image's STOPSIGNAL
    after = until(lambda: visit_if_up(cluster, url))  # each node learns of the new endpoints by itself
    assert after["visits"] > visits + 1
    assert after["notes"] == ["it's kept"]


def visit_if_up(cluster: IsolatedCluster, url: str) -> dict[str, Any] | None:
    try:
        return visit(cluster, url)
    except urllib.error.HTTPError as error:
        error.close()
        return None


@pytest.mark.soak
def test_stack_keeps_serving_while_all_replicas_are_down(cluster: IsolatedCluster) -> None:
    url = front_door(cluster)
    control(cluster, "kill", "n1", "n2", "n3")
    assert cluster.run("job", "ls", "--timeout=1").returncode == 4
    until = time.monotonic() + LeaseSection().duration_ms / 1000
    while time.monotonic() < until:
        visit(cluster, url)
        time.sleep(0.05)
    assert visit(cluster, url, b"no quorum")["notes"] == ["it's kept", "no quorum"]
    control(cluster, "start", "n1", "n2", "n3")


def test_trace_passes_the_checkers(cluster: IsolatedCluster) -> None:
    report = cluster.run("trace", "check", str(cluster.directory / "trace")).stdout
    assert re.search(r"\d+ passed, 0 failed", report), report


def processes() -> dict[int, set[str]]:
    """Return the network and mount namespaces of every process."""
    found = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            found[int(path.name)] = {os.readlink(path / "ns" / kind) for kind in ("net", "mnt")}
    return found


def test_dev_stop_leaves_nothing(cluster: IsolatedCluster) -> None:
    agents = [json.loads((cluster.directory / "dev.json").read_text())["pids"][node] for node in NODES]
    listed = shell(f"find {' '.join(cluster.cgroups())} -name cgroup.procs -exec cat {{}} +")
    members = {*agents, *map(int, listed.split())}
    namespaces = {name for pid, names in processes().items() if pid in members for name in names}
    assert len(namespaces) > 2 * len(NODES)
    mounted = shell(f"cat {' '.join(f'/proc/{pid}/mountinfo' for pid in members)} || :")  # a probe may have ended
    secret_files = [path for path in Path("/dev/shm").glob("skerry*") if f"/{path.name}/" in mounted]
    assert secret_files

    with contextlib.ExitStack() as stack:  # an open namespace keeps the rules and mounts that were not removed

        def hold(pid: int, kind: str) -> str:
            file = stack.enter_context(open(f"/proc/{pid}/ns/{kind}", "rb"))
            return f"nsenter --{kind.replace('mnt', 'mount')}=/proc/{os.getpid()}/fd/{file.fileno()}"

        networks, mounts = [hold(pid, "net") for pid in agents], hold(agents[0], "mnt")
        assert all(shell(f"{enter} nft list ruleset") for enter in networks)
        cluster.json("dev", "stop")
        assert [shell(f"{enter} nft list ruleset") for enter in ("", *networks)] == [""] * 4
        assert not re.search(rf"{cluster.directory}|{cluster.name}", shell(f"{mounts} cat /proc/self/mountinfo"))

    assert cluster.cgroups() == []
    assert not any(path.exists() for path in secret_files)
    until(lambda: not [pid for pid, names in processes().items() if names & namespaces and alive(pid)])
    until(lambda: [link["ifname"] for link in json.loads(shell("ip -json link"))] == ["lo"])
    until(lambda: shell("ip netns list-id") == "")

"""Probes, lifecycle hooks and `maxSurge` with real workloads."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.isolated_cluster import isolated_cluster

pytestmark = [pytest.mark.root, pytest.mark.netns]

PYTHON = "/usr/bin/python3"
SERVER = """
import http.server, os, signal, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/ready":
            print(self.path[1:], flush=True)
        self.send_response(int(os.environ["STATUS"]))
        self.send_header("Location", "http://127.0.0.1:1/")
        self.end_headers()
    def log_message(self, *_): pass
signal.signal(signal.SIGTERM, lambda *_: (print("SIGTERM", flush=True), os._exit(0)))
time.sleep(0.5)
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    with isolated_cluster(tmp_path_factory.mktemp("health"), agents=1) as running:
        yield running


def submit(cluster: CliCluster, job: dict[str, Any], *options: str) -> None:
    file = cluster.directory.parent / "job.json"
    file.write_text(json.dumps(job))
    cluster.json("run", str(file), *options)


def wait_for(cluster: CliCluster, name: str, condition: Callable[[dict[str, Any]], Any]) -> dict[str, Any]:
    deadline = time.monotonic() + 30
    while not condition(shown := cluster.json("job", "show", name)):
        assert time.monotonic() < deadline, shown
        time.sleep(0.1)
    return shown


def web(status: int) -> dict[str, Any]:
    return {
        "name": "web",
        "command": [PYTHON, "-c", SERVER],
        "env": {"STATUS": str(status)},
        "startupProbe": {"tcpSocket": {"port": 8080}},
        "readinessProbe": {"httpGet": {"port": 8080, "path": "/ready"}},
        "lifecycle": {hook: {"httpGet": {"port": 8080, "path": f"/{hook}"}} for hook in ("postStart", "preStop")},
        "strategy": {"rollingUpdate": {"maxSurge": 1}},
    }


def test_unready_revision_never_replaces_the_ready_one(cluster: CliCluster) -> None:
    submit(cluster, web(302), "--wait")  # a redirect is a success, and is not followed
    (before,) = cluster.json("job", "show", "web")["allocations"]
    assert before["ready"]
    submit(cluster, web(503))
    old, surge = wait_for(cluster, "web", lambda job: "probe_failure" in job["allocations"][-1])["allocations"]
    assert (old, surge["ready"]) == (before, False)
    assert "readiness probe failed: GET /ready returned 503" in cluster.run("job", "show", "web").stdout
    assert "(readiness probe failed: GET /ready returned 503)" in cluster.json("explain", "web")["reason"]
    cluster.json("job", "rollback", "web")
    assert wait_for(cluster, "web", lambda job: len(job["allocations"]) == 1)["allocations"] == [
        before | {"version": 3, "revision": 3}
    ]
    cluster.json("stop", "web")
    wait_for(cluster, "web", lambda job: job["state"] == "stopped")
    lines = cluster.run("logs", "web").stdout.splitlines()
    assert [line.split()[-1] for line in lines] == ["postStart", "preStop", "SIGTERM"]


def test_failed_liveness_probe_fails_the_attempt_even_if_the_hook_hangs(cluster: CliCluster) -> None:
    job = {
        "name": "stuck",
        "command": ["/bin/sleep", "600"],
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "lifecycle": {"preStop": {"exec": {"command": ["/bin/sleep", "600"]}}},
        "livenessProbe": {
            "exec": {"command": ["/bin/sh", "-c", "echo deadlock; exit 3"]},
            "failureThreshold": 1,
            "timeoutSeconds": 20,
        },
    }
    submit(cluster, job)
    (allocation,) = wait_for(cluster, "stuck", lambda job: job["state"] == "failed")["allocations"]
    assert allocation["exit"]["reason"] == "unhealthy"
    assert allocation["exit"]["detail"] == "liveness probe failed: the command exited with code 3: deadlock"


def test_failed_post_start_hook_fails_the_attempt(cluster: CliCluster) -> None:
    hook = {"exec": {"command": ["/bin/sh", "-c", "echo no schema; exit 4"]}}
    job = {"name": "hook", "command": ["/bin/sleep", "600"], "restartPolicy": "Never", "lifecycle": {"postStart": hook}}
    submit(cluster, job)
    (allocation,) = wait_for(cluster, "hook", lambda job: job["state"] == "failed")["allocations"]
    assert allocation["exit"]["detail"] == "postStart hook failed: the command exited with code 4: no schema"


def test_grpc_probe_asks_a_real_server(cluster: CliCluster) -> None:
    urls = ["--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://127.0.0.1:2379"]
    job = {
        "name": "etcd",
        "command": ["/usr/bin/etcd", *urls],
        "resources": {"limits": {"memory": "256Mi"}},
        "ports": [{"name": "client", "containerPort": 2379}],
        "startupProbe": {"grpc": {"port": "client"}},
        "readinessProbe": {"grpc": {"port": 2379, "service": "absent"}, "timeoutSeconds": 20},
    }
    submit(cluster, job)
    expected = "readiness probe failed: gRPC health check failed with NOT_FOUND"  # so the startup probe has passed
    wait_for(
        cluster,
        "etcd",
        lambda job: any(allocation.get("probe_failure") == expected for allocation in job["allocations"]),
    )


def test_sidecar_has_its_own_hook_and_the_allocations_names(cluster: CliCluster) -> None:
    hook = "sleep 0.3; grep -h -e legacy -e nameserver /etc/hosts /etc/resolv.conf >/shared/$(hostname)"
    mounts = [{"name": "shared", "mountPath": "/shared"}]
    sidecar = {"name": "side", "restartPolicy": "Always", "command": ["/bin/sleep", "600"], "volumeMounts": mounts}
    job = {
        "name": "names",
        "kind": "batch",
        "restartPolicy": "Never",
        "command": ["/bin/cat", "/shared/primary"],  # it starts only after the sidecar's hook
        "hostname": "primary",
        "hostAliases": [{"ip": "192.0.2.7", "hostnames": ["legacy"]}],
        "dnsPolicy": "None",
        "dnsConfig": {"nameservers": ["192.0.2.53"]},
        "volumes": [{"name": "shared", "emptyDir": {}}],
        "volumeMounts": mounts,
        "initContainers": [sidecar | {"lifecycle": {"postStart": {"exec": {"command": ["/bin/sh", "-c", hook]}}}}],
    }
    submit(cluster, job, "--wait")
    output = cluster.run("logs", "names").stdout
    assert "192.0.2.7\tlegacy" in output
    assert "nameserver 192.0.2.53" in output

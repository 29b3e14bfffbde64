"""The kernel reports the crashes of a member's own processes, and only those."""

from __future__ import annotations

import json
import re

import pytest

from testbed.clusters.isolated_cluster import isolated_cluster

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.slow]

IN_THREAD = "import ctypes, threading; threading.Thread(target=ctypes.string_at, args=(0,)).start()"
BROKEN = {
    "daemon": "sleep 600",
    "thread": f"python3 -SIc '{IN_THREAD}'",
    "orphan": "(sh -c 'sleep 0.2; kill -ABRT $$' &) | cat",
}
CORRECT = {
    "handles": "sh -c 'trap : SEGV; kill -SEGV $$'",
    "stops": "for name in TERM KILL ABRT; do sleep 600 & kill -$name $!; wait; done",
    "attacked": "sleep 600 & echo $! >/tmp/victim",
}
SCENARIO = """
name = "children"
duration = "500ms"
cluster = {replicas = 1, agents = 1}

[system]
files = ["jobs.yaml"]
ready = "sh -c 'kill -SEGV $$'; true"
capture = "off"
setup.daemon = "(until [ -e /tmp/go ]; do sleep 0.1; done; sh -c 'kill -FPE $$'; touch /tmp/done) >/dev/null 2>&1 &"

[[at]]
t = "100ms"
fault = "command"
target = "job:*"
timeout = "60s"
run = "touch /tmp/go; until [ -e /tmp/done ]; do sleep 0.1; done; xargs kill -SEGV </tmp/victim; true"
"""


def silent_master(name: str, action: str) -> dict[str, object]:
    script = f"exec 2>/dev/null; until [ -e /tmp/go ]; do sleep 0.1; done; {action}; touch /tmp/done; sleep 600"
    return {"name": name, "command": ["sh", "-c", script]}


def test_only_real_crashes_under_a_silent_master_are_reported(tmp_path, tmp_path_factory):
    jobs = [silent_master(name, action) for name, action in (BROKEN | CORRECT).items()]
    sidecar = silent_master("side", "sh -c 'kill -BUS $$'")
    mounts = {"volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}]}
    pod = {"name": "pod", "command": ["sleep", "600"], "volumes": [{"name": "tmp", "emptyDir": {}}]}
    jobs.append(pod | mounts | {"containers": [sidecar | mounts]})
    common = {"terminationGracePeriodSeconds": 0, "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}}}
    (tmp_path / "jobs.yaml").write_text("\n---\n".join(json.dumps(common | job) for job in jobs))
    (tmp_path / "children.toml").write_text(SCENARIO)
    with isolated_cluster(tmp_path_factory.mktemp("crash"), agents=1, node_namespaces=False) as cluster:
        result = cluster.json("chaos", "run", str(tmp_path / "children.toml"), "--out", str(tmp_path / "run"), code=1)
    (claim,) = (claim for claim in result["claims"] if claim["name"] == "no-crash")
    assert sorted(re.findall(r"a child process of (.*?) exited with signal \d+ \((\w+)\)", str(claim))) == [
        ("daemon.0", "SIGFPE"),
        ("orphan.0", "SIGABRT"),
        ("the container side of pod.0", "SIGBUS"),
        ("thread.0", "SIGSEGV"),
    ]

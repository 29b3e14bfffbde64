"""gVisor and the automatic choice of a driver, on a real cluster."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from testbed.clusters.dev_cluster import EXAMPLES, CliCluster
from testbed.clusters.isolated_cluster import isolated_cluster
from tests.support.images import CACHE, busybox, stock

pytestmark = [pytest.mark.root, pytest.mark.netns]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    directory = tmp_path_factory.mktemp("runtimes")
    busybox(directory / "busybox")
    layouts = f"--set=images.layout_dirs={directory},{CACHE}"
    with isolated_cluster(directory, "--driver=gvisor", "--no-gateway", layouts, agents=1) as running:
        deadline = time.monotonic() + 60
        while (labels := running.json("node", "show", "a1")["labels"])["skerry/driver.gvisor"] != "true":
            assert time.monotonic() < deadline, labels
        yield running


def submit(cluster: CliCluster, example: str, code: int = 0, **changes: Any) -> dict[str, Any]:
    file = cluster.directory.parent / "job.json"
    file.write_text(json.dumps(yaml.safe_load((EXAMPLES / "runtimes" / example).read_text()) | changes))
    return cluster.json("run", str(file), "--wait", "--wait-timeout=90", code=code)


def test_sandbox_reaches_another_by_name_and_has_its_volumes_secrets_and_user(cluster: CliCluster) -> None:
    submit(cluster, "gvisor.yaml", image=f"oci:{stock('nginx')}:latest")
    assert cluster.run("secret", "put", "db", "password=hunter2").returncode == 0
    assert cluster.run("namespace", "set", "default", "--minimum-isolation", "sandbox").returncode == 0
    job = {
        "image": f"oci:{cluster.directory.parent}/busybox:latest",
        "security_weight": 0,
        "securityContext": {"runAsUser": 1000, "fsGroup": 1000, "readOnlyRootFilesystem": True},
        "volumes": [{"name": "db", "secret": {"secretName": "db"}}, {"name": "data", "emptyDir": {}}],
        "volumeMounts": [{"name": "db", "mountPath": "/secret"}, {"name": "data", "mountPath": "/data"}],
    }
    submit(cluster, "auto.yaml", **job)
    script = """dmesg | head -n 1; id -u; cat /secret/password; echo; touch /data/a && echo writable
        touch /secret/a /a 2>&1 | grep -c -e Read-only -e denied; wget -S -O /dev/null http://sandboxed 2>&1; exit 7"""
    ran = cluster.run("exec", "untrusted", "--", "sh", "-c", script)
    assert ran.returncode == 7, ran.stderr
    assert "gVisor" in ran.stdout
    assert ran.stdout.splitlines()[1:5] == ["1000", "hunter2", "writable", "2"]
    assert "200 OK" in ran.stdout
    explained = cluster.run("explain", "untrusted").stdout
    assert "oci: below the namespace's minimum isolation" in explained
    assert [line.split()[0] for line in explained.splitlines() if line.endswith("chosen")] == ["gvisor"]
    assert "gvisor" in cluster.run("job", "show", "untrusted").stdout
    refused = submit(cluster, "auto.yaml", code=1, **job | {"runtimeClassName": "oci", "security_weight": None})
    assert "isolation-too-weak" in json.dumps(refused)


@pytest.mark.parametrize("driver", ["oci", "gvisor"])
def test_workload_binds_its_own_address_and_name(cluster: CliCluster, driver: str) -> None:
    serve = (
        "mkdir /tmp/cgi-bin; printf '#!/bin/sh\\necho; echo $REMOTE_ADDR' >/tmp/cgi-bin/who; chmod +x /tmp/cgi-bin/who"
    )
    job = {
        "name": driver,
        "namespace": "peers",
        "replicas": 2,
        "runtimeClassName": driver,
        "image": f"oci:{cluster.directory.parent}/busybox:latest",
        "command": ["sh", "-c", f"{serve}; exec httpd -f -p $POD_IP:81 -h /tmp"],
        "env": {"POD_IP": {"fieldRef": {"fieldPath": "status.podIP"}}},
        "readinessProbe": {"tcpSocket": {"port": 81}, "periodSeconds": 1},
        "terminationGracePeriodSeconds": 0,
        "hostAliases": [{"ip": "192.0.2.7", "hostnames": ["legacy"]}],
        "dnsConfig": {"options": [{"name": "attempts", "value": "3"}]},
    }
    assert cluster.run("run", "-", "--wait", "--wait-timeout=90", stdin=json.dumps(job)).returncode == 0
    files = cluster.run("exec", f"peers/{driver}.0", "--", "cat", "/etc/hosts", "/etc/resolv.conf").stdout
    assert {"192.0.2.7\tlegacy", "options ndots:5 attempts:3"} <= set(files.splitlines())
    address = cluster.json("job", "show", f"peers/{driver}")["allocations"][0]["address"]
    script = f"hostname -f; echo $POD_IP; until wget -qO- {driver}-1.{driver}:81/cgi-bin/who; do sleep 0.1; done"
    said = cluster.run("exec", f"peers/{driver}.0", "--", "sh", "-c", script).stdout
    assert said.split() == [f"{driver}-0.{driver}.peers.svc.cluster.local", address, address]
    cluster.json("stop", f"peers/{driver}")

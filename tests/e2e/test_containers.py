"""Several containers in one allocation, sidecars, and restarts in place. The tests share one cluster."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import IsolatedCluster
from testbed.polling import until
from tests.support import images
from tests.support.clusters.commands import WAIT, allocations, control, succeed
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.root, pytest.mark.netns]

SHARED = [{"name": "shared", "mountPath": "/shared"}]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    directory = tmp_path_factory.mktemp("containers")
    with cluster_with_images(directory, {"library/busybox:latest": images.busybox(directory / "busybox")}) as running:
        yield running


def shell(script: str, **fields: Any) -> dict[str, Any]:
    return {"command": ["sh", "-c", script], "volumeMounts": SHARED, **fields}


def run(cluster: IsolatedCluster, job: dict[str, Any], *options: str) -> str:
    file = cluster.directory.parent / "job.json"
    file.write_text(json.dumps({"volumes": [{"name": "shared", "emptyDir": {}}], **job}))
    ran = cluster.run("run", str(file), *options)
    return "" if ran.returncode == 0 else ran.stderr


def logs(cluster: IsolatedCluster, *arguments: str) -> list[str]:
    return [line["text"] for line in cluster.json("logs", *arguments)["lines"]]


def wait_for(cluster: IsolatedCluster, job: str, accept: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    allocation: dict[str, Any] = until(lambda: allocations(cluster, job)[0], accept=accept, timeout_s=60, pause_s=0.5)
    return allocation


def test_job_with_a_sidecar_completes(cluster: IsolatedCluster) -> None:
    succeed(cluster, "run", str(EXAMPLES / "sidecar.yaml"), *WAIT)
    (allocation,) = allocations(cluster, "report")
    assert (allocation["state"], allocation["attempt"], allocation["exit"]["code"]) == ("complete", 1, 0)
    assert logs(cluster, "report") == ["hello", "hello"]
    assert logs(cluster, "report", "-c", "files") == ["bye"]


@pytest.mark.slow
def test_each_container_is_probed_restarted_and_stopped_on_its_own(cluster: IsolatedCluster) -> None:
    def serve(name: str, before: str = "") -> str:
        """The order of the stops shows in the sidecar's log."""
        on_stop = f"sleep 0.3; echo {name} >>/shared/stopped; cat /shared/stopped; exit"
        return f"{before}trap '{on_stop}' TERM; echo {name} started; sleep 600 & wait"

    healthy = {"exec": {"command": ["test", "-e", "/tmp/healthy"]}, "periodSeconds": 1, "failureThreshold": 2}
    job = {
        "name": "trio",
        **shell(serve("main", "touch /tmp/healthy; "), livenessProbe=healthy),
        "initContainers": [
            shell(serve("sidecar"), name="sidecar", restartPolicy="Always"),
            shell("echo init >>/shared/inits", name="setup"),
        ],
        "containers": [
            shell(
                serve("helper"),
                name="helper",
                image="busybox",
                env={"WHO": "helper"},
                resources={"limits": {"memory": "48Mi"}},
                lifecycle={"postStart": {"exec": {"command": ["touch", "/hooked"]}}},
                readinessProbe={"exec": {"command": ["test", "-e", "/hooked"]}},
            )
        ],
        "minReadySeconds": 0,
    }
    assert run(cluster, job, *WAIT) == ""
    (before,) = allocations(cluster, "trio")
    printed = succeed(cluster, "exec", "trio", "-c", "helper", "--", "sh", "-c", "echo $WHO $SKERRY_IP")
    assert printed.split() == ["helper", before["address"]]
    (checked,) = cluster.json("job", "show", "trio", "--limits")["allocations"]
    kernel = {container["name"]: container.get("kernel") for container in checked["containers"]}
    assert (kernel["helper"]["memory_bytes"], kernel["helper"]["equals_spec"]) == (48 << 20, True)
    assert kernel["main"]["equals_spec"]

    succeed(cluster, "exec", "trio", "--", "rm", "/tmp/healthy")
    after = wait_for(cluster, "trio", lambda allocation: allocation["restarts"] and allocation["ready"])
    assert [after[name] for name in ("epoch", "node", "address")] == [
        before[name] for name in ("epoch", "node", "address")
    ]
    sidecar, main, helper = after["containers"]
    assert [sidecar, helper] == before["containers"][::2]
    assert (main["restarts"], main["last_exit"]["reason"]) == (1, "unhealthy")
    assert succeed(cluster, "exec", "trio", "--", "sh", "-c", "cat /shared/inits; rm /shared/stopped") == "init\n"

    succeed(cluster, "stop", "trio")
    wait_for(cluster, "trio", lambda allocation: allocation["state"] == "stopped")
    started, *stopped = logs(cluster, "trio", "-c", "sidecar")
    assert (started, sorted(stopped[:2]), stopped[2:]) == ("sidecar started", ["helper", "main"], ["sidecar"])


def test_restarted_agent_takes_over_a_pod_and_keeps_its_outcome(cluster: IsolatedCluster) -> None:
    def until_exists(name: str) -> str:
        return f"until [ -e /shared/{name} ]; do sleep 0.1; done"

    def restart_agent(node: str, file: str) -> None:
        control(cluster, "kill", node)
        (volume,) = cluster.directory.glob("*/volumes/empty/default_adopted*/shared")
        (volume / file).touch()
        control(cluster, "start", node)

    first_run_fails = f"echo run; [ -e /shared/fail ] || {{ {until_exists('fail')}; exit 1; }}"
    slow_stop = f"trap 'echo stopping' TERM; echo started; {until_exists('end')}"
    job = {
        "name": "adopted",
        "kind": "batch",
        **shell(first_run_fails),
        "initContainers": [shell("echo init", name="setup"), shell(slow_stop, name="slow", restartPolicy="Always")],
    }
    assert run(cluster, job) == ""
    node = wait_for(cluster, "adopted", lambda allocation: allocation["state"] == "running")["node"]
    until(lambda: logs(cluster, "adopted"))
    restart_agent(node, "fail")
    until(lambda: "stopping" in logs(cluster, "adopted", "-c", "slow"), timeout_s=60, pause_s=0.5)
    restart_agent(node, "end")
    ended = wait_for(cluster, "adopted", lambda allocation: allocation["exit"])
    assert (ended["state"], ended["attempt"], ended["restarts"]) == ("complete", 1, 1)
    assert logs(cluster, "adopted") == ["run", "run"]
    assert logs(cluster, "adopted", "-c", "setup") == ["init"]
    assert logs(cluster, "adopted", "-c", "slow") == ["started", "stopping"]


def test_failures_of_a_container_count_against_the_backoff_limit(cluster: IsolatedCluster) -> None:
    job = {"name": "flaky", "kind": "batch", "backoffLimit": 1, **shell("echo once")}
    failure = run(cluster, job | {"containers": [shell("echo again; exit 7", name="bad")]}, *WAIT)
    assert "failed: code 7: container bad" in failure
    assert (logs(cluster, "flaky"), logs(cluster, "flaky", "-c", "bad")) == (["once"], ["again", "again"])
    assert allocations(cluster, "flaky")[0]["attempt"] == 1


def test_pod_resources_limit_a_container_that_has_none(cluster: IsolatedCluster) -> None:
    container = {
        "name": "app",
        "image": "busybox",
        "command": ["dd", "if=/dev/zero", "of=/dev/null", "bs=80M", "count=1"],
    }
    resources = {"limits": {"cpu": 0.5, "memory": "40Mi"}}
    spec = {"restartPolicy": "Never", "resources": resources, "containers": [container]}
    file = cluster.directory.parent / "shared.json"
    file.write_text(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "shared"}, "spec": spec}))
    assert cluster.run("run", str(file), *WAIT).returncode == 1
    (allocation,) = allocations(cluster, "shared")
    assert allocation["exit"]["reason"] == "oom"
    assert allocation["cgroup"].split("/")[-2].endswith(".pod")


def test_image_volume_is_read_only_and_a_missing_sub_path_is_not_created(cluster: IsolatedCluster) -> None:
    def mounting(name: str, sub_path: str) -> dict[str, Any]:
        mounts = [{"name": "tools", "mountPath": "/all"}, {"name": "tools", "mountPath": "/part", "subPath": sub_path}]
        script = "test -e /all/bin/sh && /part/busybox echo found && ! touch /all/new && ! test -e /all/missing"
        volumes = [{"name": "tools", "image": {"reference": "busybox"}}]
        return {
            "name": name,
            "kind": "batch",
            "backoffLimit": 0,
            "volumes": volumes,
            **shell(script, volumeMounts=mounts),
        }

    assert "its subPath does not exist in busybox" in run(cluster, mounting("absent", "missing"), *WAIT)
    assert run(cluster, mounting("plain", "bin"), *WAIT) == ""
    assert run(cluster, mounting("boxed", "bin") | {"image": "busybox"}, *WAIT) == ""
    assert "found" in logs(cluster, "boxed")


@pytest.mark.slow
def test_wait_reports_a_deployment_that_exits_soon_after_its_start(cluster: IsolatedCluster) -> None:
    container = {"name": "app", "image": "busybox", "command": ["sh", "-c", "echo no password; sleep 1; exit 3"]}
    labels = {"app": "early"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    file = cluster.directory.parent / "early.json"
    file.write_text(
        json.dumps({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "early"}, "spec": spec})
    )
    ran = cluster.run("run", str(file), *WAIT)
    assert ran.returncode == 1
    assert "is crash-looping: code 3" in ran.stderr
    assert logs(cluster, "early", "-c", "app", "--previous") == ["no password"]
    succeed(cluster, "stop", "early")


def test_single_container_restarts_in_place_with_its_address_and_files(cluster: IsolatedCluster) -> None:
    script = "echo $SKERRY_IP >>/shared/runs; [ $(wc -l </shared/runs) = 4 ] && cat /shared/runs"
    job = {"name": "third", "kind": "batch", **shell(script)}
    assert run(cluster, job | {"initContainers": [shell("echo init >>/shared/runs", name="setup")]}, *WAIT) == ""
    init, *addresses = logs(cluster, "third")
    assert (init, len(addresses), len(set(addresses))) == ("init", 3, 1)
    until(lambda: not list(cluster.directory.glob("*/volumes/empty/default_third*")), "the volume was deleted", 30)


@pytest.mark.slow
def test_crash_loops_without_another_node_keep_their_volumes_and_few_files(cluster: IsolatedCluster) -> None:
    fails_four_times = "touch litter; echo run >>/shared/runs; [ $(wc -l </shared/runs) -gt 4 ] || exit 1"
    once, flaky = shell("mkdir /shared/once", name="once"), shell(fails_four_times, name="flaky")
    idle = shell("exec sleep 600", name="idle", restartPolicy="Always")
    probe = {"exec": {"command": ["test", "-e", "/shared/up"]}, "periodSeconds": 1, "failureThreshold": 30}
    sidecar = idle | shell(f"{fails_four_times}; touch /shared/up; exec sleep 600", startupProbe=probe)
    jobs = {
        "loop-main": shell(fails_four_times, initContainers=[once]),
        "loop-sidecar": shell("true", initContainers=[once, sidecar], restartPolicy="Never"),
        "loop-init": shell("true", initContainers=[once, flaky]),
        "loop-pod-init": shell("true", initContainers=[once, idle, flaky]),
    }
    common = {"kind": "batch", "nodeSelector": {"skerry/node": "a1"}, "terminationGracePeriodSeconds": 0}
    for name, fields in jobs.items():
        assert run(cluster, {"name": name, **common, **fields}) == ""
    for name in jobs:
        allocation = wait_for(cluster, name, lambda allocation: allocation["state"] == "complete")
        litter = list(cluster.directory.glob(f"a1/allocations/default_{name}.*/work/litter"))
        assert (allocation["attempt"], len(litter)) == ((5, 3) if name.endswith("init") else (1, 1)), name


def test_helm_hook_runs_on_each_upgrade_and_its_failure_keeps_the_old_version(cluster: IsolatedCluster) -> None:
    def document(kind: str, name: str, hook: str = "", **fields: Any) -> dict[str, Any]:
        metadata = {"name": name, "annotations": {"helm.sh/hook": hook} if hook else {}}
        return {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}

    def release(version: str, script: str) -> int:
        container = {"name": "main", "image": "busybox", "command": ["sh", "-c", script]}
        chart = [
            document("ConfigMap", "release", data={"VERSION": version}),
            document("ConfigMap", "installed", "pre-install", data={"VERSION": version}),
            document("Pod", "migrate", "pre-upgrade", spec={"restartPolicy": "Never", "containers": [container]}),
        ]
        file = cluster.directory.parent / "chart.yaml"
        file.write_text("\n---\n".join(map(json.dumps, chart)))
        return cluster.run("run", str(file), "--app", "chart", "--prune").returncode

    assert release("1", "false") == 0, "an installation skips the hook"
    assert release("2", "hostname") == release("3", "hostname") == 0
    assert (logs(cluster, "migrate"), allocations(cluster, "migrate")[0]["attempt"]) == (["migrate"], 2)
    assert release("4", "false") == 1
    versions = {config_map["name"]: config_map["version"] for config_map in cluster.json("config-map", "ls")["items"]}
    assert (versions["installed"], versions["release"]) == (1, 3)
    succeed(cluster, "app", "rm", "chart")


@pytest.mark.parametrize(
    "others", [[], [shell("exec sleep 600", name="idle", resources={"limits": {"memory": "8Mi"}})]]
)
def test_files_in_memory_count_against_the_limit_after_a_restart(cluster: IsolatedCluster, others: list[Any]) -> None:
    fill = "head -c 40M /dev/zero >/shared/file; exit 1"
    hold = "dd if=/dev/zero bs=40M count=1 | sleep 600"
    job: dict[str, Any] = {
        "name": f"memory{len(others)}",
        **shell(f"[ -e /shared/file ] || {{ {fill}; }}; {hold}"),
        "resources": {"limits": {"memory": "64Mi"}},
        "volumes": [{"name": "shared", "emptyDir": {"medium": "Memory"}}],
        "containers": others,
    }
    assert run(cluster, job) == ""
    wait_for(
        cluster,
        job["name"],
        lambda allocation: "oom" in str(allocation) or "exceeded its memory limit" in str(allocation),
    )
    succeed(cluster, "stop", job["name"])

"""Jobs with several containers: their resources, their refusals, and their conversion from pods."""

from __future__ import annotations

from typing import Any

import pytest

from scheduler.api.security.access import privileges
from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.pins import tagged_images
from scheduler.model.types import ResolvedJob
from tests.support.jobspec.manifests import manifest

HELPER = {"name": "helper", "image": "app:1"}
SIDECAR = {"name": "proxy", "image": "app:1", "restartPolicy": "Always"}
STATIC = {"matchExpressions": [{"key": "skerry/cpu-policy", "operator": "Exists"}]}
ON_STATIC = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [STATIC]}}}


def limited(container: dict[str, Any], cpu: float) -> dict[str, Any]:
    return container | {"resources": {"limits": {"cpu": cpu}}}


@pytest.mark.parametrize(("init_cpu", "request_millicores"), [(1, 3500), (4, 4500)])
def test_request_is_that_of_the_largest_stage(init_cpu: float, request_millicores: int) -> None:
    inits = [limited(SIDECAR, 0.5), limited({"name": "setup", "image": "app:1"}, init_cpu)]
    job = resolve_object(limited(HELPER, 1) | {"initContainers": inits, "containers": [limited(HELPER, 2)]})
    assert (job.cpu_millicores, job.workload.limits.cpu_millicores) == (request_millicores, 3500)
    assert [amounts.limits.cpu_millicores for amounts in job.workload.amounts] == [1000, 500, init_cpu * 1000, 2000]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"containers": [HELPER], "runtimeClassName": "gvisor"}, "gvisor does not support several containers"),
        ({"initContainers": [SIDECAR], "runtimeClassName": "microvm"}, "microvm does not support sidecars"),
        ({"pod_resources": {"limits": {"cpu": 1}}, "runtimeClassName": "gvisor"}, "not support pod-level resources"),
        ({"containers": [HELPER], "nodeSelector": {"skerry/cpu-policy": "static"}}, "cannot have exclusive CPUs"),
        ({"initContainers": [SIDECAR], "affinity": ON_STATIC}, "cannot have exclusive CPUs"),
        ({"containers": [HELPER | {"name": "main"}]}, "two containers are named main"),
        ({"containers": [{"name": "empty"}]}, "container empty needs an image or a command"),
        ({"containers": [limited(HELPER, -1)]}, r"containers\[0\].resources.limits.cpu"),
        ({"containers": [HELPER | {"livenessProbe": {}}]}, r"containers\[0\].livenessProbe has no action"),
        ({"containers": [HELPER | {"volumeMounts": [{"name": "a", "mountPath": "/a"}]}]}, "there is no volume a"),
        (
            {
                "volumes": [{"name": "a", "emptyDir": {"medium": "Memory"}}],
                "containers": [HELPER | {"volumeMounts": [{"name": "a", "mountPath": "/a", "copy_from_image": True}]}],
            },
            "emptyDir volume on disk",
        ),
        ({"initContainers": [HELPER | {"lifecycle": {}}]}, "an init container has no probes or hooks"),
    ],
)
def test_invalid_container_is_refused_by_name(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        resolve_object({"name": "web", "image": "app:1", **fields})


def pod_with(shared: dict[str, Any], *own: dict[str, Any], **pod: Any) -> ResolvedJob:
    containers = [HELPER | {"name": f"c{number}", "resources": container} for number, container in enumerate(own)]
    (job,) = convert([manifest("Deployment", pod={"resources": shared, "containers": containers, **pod})]).jobs
    return resolve_object(job)


def cpu(request: float = 0, limit: float = 0) -> dict[str, Any]:
    return {part: {"cpu": amount} for part, amount in (("requests", request), ("limits", limit)) if amount}


@pytest.mark.parametrize(
    ("shared", "own", "total", "per_container"),
    [
        (cpu(limit=2), [{}], (2000, 2000), [(2000, 2000)]),
        (cpu(limit=0.05), [{}, {}], (50, 50), [(25, 50), (25, 50)]),
        (cpu(limit=2), [cpu(0.5), {}], (500, 2000), [(500, 2000), (1, 2000)]),
        (cpu(1, 2), [cpu(limit=0.4), {}, {}], (1000, 2000), [(400, 400), (300, 2000), (300, 2000)]),
        (cpu(1, 2), [cpu(0.1, 2), cpu(0.1, 2)], (1000, 2000), [(100, 2000), (100, 2000)]),
        (cpu(1), [{}, cpu(limit=0.5)], (1000, 0), [(500, 0), (500, 500)]),
        ({"limits": {"memory": "1Gi"}}, [{}, {}], (200, 0), [(100, 0), (100, 0)]),
    ],
)
def test_pod_resources_have_the_defaults_of_kubernetes(
    shared: dict[str, Any], own: list[dict[str, Any]], total: tuple[int, int], per_container: list[tuple[int, int]]
) -> None:
    job = pod_with(shared, *own)
    assert (job.cpu_millicores, job.workload.limits.cpu_millicores) == total
    assert [
        (amounts.cpu_millicores, amounts.limits.cpu_millicores) for amounts in job.workload.amounts
    ] == per_container


def test_init_container_gets_the_limit_of_its_pod_and_not_of_the_main_container() -> None:
    job = pod_with(cpu(limit=2), cpu(limit=1), initContainers=[HELPER])
    assert (job.cpu_millicores, job.workload.amounts[1].limits.cpu_millicores) == (1000, 2000)


@pytest.mark.parametrize(
    ("shared", "own", "message"),
    [
        (cpu(2, 1), [{}], r"spec.resources.requests.cpu \(2\) is more than"),
        (cpu(1), [cpu(0.6), cpu(0.6)], "requests.cpu .* that the containers request"),
        (cpu(limit=1), [cpu(limit=0.6), cpu(limit=0.6)], "limits.cpu .* that the containers request"),
        (cpu(limit=1), [{}, cpu(0.1, 2)], "less than the limit of container c1"),
        ({"limits": {"memory": "lots"}}, [{}], "spec.resources.limits.memory"),
        ({"limits": {"hugepages-2Mi": "2Mi"}}, [{}], "spec.resources.limits.hugepages-2Mi"),
    ],
)
def test_invalid_pod_resources_are_refused(shared: dict[str, Any], own: list[dict[str, Any]], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        pod_with(shared, *own)


@pytest.mark.parametrize(("main_cpu", "avoids"), [(1, True), (1.5, False)])
def test_pod_avoids_the_nodes_on_which_it_would_expect_exclusive_cpus(main_cpu: float, avoids: bool) -> None:
    main, helper = (HELPER | {"resources": {"limits": {"cpu": cpu, "memory": "64Mi"}}} for cpu in (main_cpu, 0.5))
    assert ("skerry/cpu-policy" in repr(resolve_object(main | {"containers": [helper]}))) is avoids


def test_only_container_of_a_pod_keeps_its_name_for_logs_and_exec() -> None:
    (job,) = convert([manifest("Deployment", pod={"containers": [HELPER | {"name": "app"}]})]).jobs
    assert job["containerName"] == "app"


def test_first_container_of_a_pod_is_the_main_one_and_all_ports_are_the_jobs() -> None:
    probe = {"readinessProbe": {"tcpSocket": {"port": "admin"}}}
    containers = [HELPER | {"name": "app", "ports": [{"containerPort": 80}]}, HELPER | probe]
    sidecar = SIDECAR | {"ports": [{"name": "admin", "containerPort": 81}]}
    (job,) = convert([manifest("Deployment", pod={"containers": containers, "initContainers": [sidecar]})]).jobs
    assert (job["containerName"], job["containers"], job["initContainers"]) == ("app", [HELPER | probe], [SIDECAR])
    assert [port["containerPort"] for port in job["ports"]] == [80, 81]


def test_container_may_repeat_the_restart_policy_of_its_pod_but_not_change_it() -> None:
    (job,) = convert([manifest("Deployment", pod={"containers": [HELPER, SIDECAR]})]).jobs
    assert job["containers"] == [{"name": "proxy", "image": "app:1"}]
    with pytest.raises(JobFileError, match=r"containers\[0\].restartPolicy: not supported unless"):
        convert([manifest("Deployment", pod={"containers": [HELPER | {"restartPolicy": "Never"}]})])


def test_image_volume_is_pinned_and_a_layout_needs_the_permission_for_host_paths() -> None:
    mount = {"name": "data", "mountPath": "/data", "recursiveReadOnly": "Enabled"}
    pod: dict[str, Any] = {"volumes": [{"name": "data", "image": {"reference": "oci:/srv/data:1"}}]}
    with pytest.raises(JobFileError, match="recursiveReadOnly: needs readOnly"):
        convert([manifest("Deployment", pod=pod | {"containers": [HELPER | {"volumeMounts": [mount]}]})])
    pod["containers"] = [HELPER | {"volumeMounts": [mount | {"readOnly": True}]}]
    (job,) = convert([manifest("Deployment", pod=pod)]).jobs
    workload = resolve_object(job).workload
    assert tagged_images(workload.task) == ["app:1", "oci:/srv/data:1"]
    assert [why for _, why in privileges(workload)] == ["an image in a directory of the node"]

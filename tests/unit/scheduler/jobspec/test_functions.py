from __future__ import annotations

import msgspec
import pytest

from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve
from scheduler.jobspec.schema import JobSpec
from scheduler.model.containers.drivers import driver_of

CALLS_SERVICE = {"function": {"allowed_hosts": ["http://web.default.svc.cluster.local:8080"]}}
FUNCTION = {"name": "f", "command": ["/app/f"], "function": {}, "ports": [{"containerPort": 8080}]}


@pytest.mark.parametrize("job", [FUNCTION, {"command": ["/f.wasm"], "image": "f"}, {"command": [" (module)"]}])
def test_module_selects_the_wasm_driver(job):
    task = resolve(msgspec.convert({"name": "f", **job}, JobSpec)).workload.task
    assert driver_of(task, task) == "wasm"


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"ports": []}, "needs a TCP port"),
        ({"realtime": {"runtime_us": 2000, "period_us": 10_000}}, "needs runtimeClassName process or oci"),
        ({"kind": "batch"}, "cannot be a function"),
        ({"function": {"memory": "lots"}}, "function.memory"),
        ({"function": {"memory": "0"}}, "function.memory"),
        ({"function": {"memory": "48Mi"}}, "no room for an instance"),
        ({"function": {"memory": "45Mi", "allowed_hosts": ["a.test"]}}, "no room for an instance"),
        ({"function": {"allowed_hosts": ["*"]}}, r"function.allowed_hosts: \*: the host is neither"),
        ({"function": {"allowed_hosts": ["http://a.test"]}}, "address must be listed too"),
        (CALLS_SERVICE | {"dnsPolicy": "Default"}, "only the cluster's DNS"),
        (CALLS_SERVICE | {"dnsPolicy": "ClusterFirst", "network": "host"}, "only the cluster's DNS"),
        (CALLS_SERVICE | {"dnsConfig": {"nameservers": ["192.0.2.53"]}}, "only the cluster's DNS"),
        ({"runtimeClassName": "process"}, "does not support a WebAssembly module"),
        ({"livenessProbe": {"exec": {"command": ["true"]}}}, "wasm does not support exec"),
    ],
)
def test_function_that_cannot_work_is_refused(change, message):
    with pytest.raises(JobFileError, match=message):
        resolve(msgspec.convert(FUNCTION | change, JobSpec))


@pytest.mark.parametrize("change", [{"network": "host"}, {"dnsPolicy": "ClusterFirst"}])
def test_function_with_the_cluster_dns_may_list_a_service(change):
    resolve(msgspec.convert(FUNCTION | CALLS_SERVICE | change, JobSpec))

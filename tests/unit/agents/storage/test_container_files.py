"""Which changes to a Compose service give it a fresh writable layer."""

from types import SimpleNamespace

from agents.storage.container_files import layer_name
from scheduler.model.containers.task import HealthcheckOptions, Task


def layer_with(options):
    limits = SimpleNamespace(cpu_millicores=0, memory_bytes=0, pids=0)
    workload = SimpleNamespace(task=Task(image="db", image_healthcheck=options), limits=limits, ports=(), network="")
    return layer_name(SimpleNamespace(assignment=SimpleNamespace(workload=workload, labels={}), image_ids={"db": "1"}))


def test_service_keeps_its_files_when_another_begins_to_wait_for_its_health():
    assert layer_with(HealthcheckOptions()) == layer_with(HealthcheckOptions(required=True))
    assert layer_with(HealthcheckOptions()) != layer_with(HealthcheckOptions(retries=9))

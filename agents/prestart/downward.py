"""The downward API: the values of `fieldRef` and `resourceFieldRef`, formatted as in Kubernetes."""

from __future__ import annotations

import json
import uuid
from collections.abc import Mapping
from dataclasses import dataclass

from agents.prestart.hooks import Launch
from scheduler.model.containers.task import DownwardFile, EnvSource, ResourceFieldReference
from scheduler.model.types import COMPLETION_INDEX_LABEL, POD_INDEX_LABEL, POD_NAME_LABEL, Capacity


@dataclass(slots=True)
class DownwardApi:
    """The facts of one node: its ID, its current address and what it offers to workloads."""

    node: str
    address: str
    capacity: Capacity

    def value(self, launch: Launch, source: EnvSource | DownwardFile) -> str:
        """Return the text for a source that has a `fieldRef` or a `resourceFieldRef`."""
        if source.field_ref is not None:
            return self._field(launch, source.field_ref.field_path)
        assert source.resource_field_ref is not None, "admission requires a source"
        return str(self._resource(launch, source.resource_field_ref))

    def _field(self, launch: Launch, path: str) -> str:
        assignment, workload = launch.assignment, launch.assignment.workload
        name, _, key = path.removesuffix("']").partition("['")
        index = assignment.allocation.rpartition(".")[2]
        pod_name = workload.job if workload.naming == "Pod" else f"{workload.job}-{index}"
        if name in ("metadata.labels", "metadata.annotations"):
            entries = dict(assignment.labels if name == "metadata.labels" else workload.task.annotations)
            if workload.indexed:
                entries[COMPLETION_INDEX_LABEL] = index
            if workload.naming == "StatefulSet" and name == "metadata.labels":
                entries |= {POD_INDEX_LABEL: index, POD_NAME_LABEL: pod_name}
            return entries.get(key, "") if key else _listing(entries)
        address = launch.spec.get("address") or self.address
        identity = f"{self.node}/{assignment.allocation}/{assignment.epoch}"
        return {
            "metadata.name": pod_name,
            "metadata.namespace": workload.namespace,
            "metadata.uid": str(uuid.uuid5(uuid.NAMESPACE_URL, identity)),
            "spec.nodeName": self.node,
            "status.hostIP": self.address,
            "status.hostIPs": self.address,
            "status.podIP": address,
            "status.podIPs": address,
        }[path]

    def _resource(self, launch: Launch, reference: ResourceFieldReference) -> int:
        requests = launch.amounts(reference.container_name)
        limits = requests.limits
        amount = {
            "requests.cpu": requests.cpu_millicores,
            "requests.memory": requests.memory_bytes,
            "requests.ephemeral-storage": requests.storage_bytes,
            "limits.cpu": limits.cpu_millicores or self.capacity.cpu_millicores,
            "limits.memory": limits.memory_bytes or self.capacity.memory_bytes,
            "limits.ephemeral-storage": limits.storage_bytes or requests.storage_bytes or self.capacity.storage_bytes,
        }[reference.resource]
        return -(-amount // reference.divisor_amount)  # rounded up


def _listing(entries: Mapping[str, str]) -> str:
    """Return one line ``key="value"`` for each entry, without a final newline."""
    return "\n".join(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in sorted(entries.items()))

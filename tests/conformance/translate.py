"""Translate a kube-scheduler test case into jobs and a scheduler state.

Every pod becomes a job file and passes through job admission. No placement rule is implemented here: a case that
needs a feature that Skerry lacks raises `Unsupported`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

from msgspec import to_builtins
from msgspec.structs import replace

from scheduler.fsm import FSM
from scheduler.jobspec.containers import total_amounts
from scheduler.jobspec.resolve import job_from_object, resolve
from scheduler.jobspec.schema import PREFERRED, REQUIRED
from scheduler.model import commands
from scheduler.model.resources import STORAGE
from scheduler.model.types import (
    HOSTNAME_LABEL,
    Capacity,
    ContainerAmounts,
    Limits,
    NodeState,
    ResolvedJob,
    Taint,
    TaintEffect,
)
from scheduler.state.tables.jobs import JobRecord
from tests.conformance.schema import Affinity, Case, Container, Pod, PodTerm, read_case

NOW_MS: Final = 1_000_000
_STANDARD: Final = ("cpu", "memory", "pods", STORAGE)


class Unsupported(Exception):
    """The case needs a feature that Skerry does not have. The message names it."""


def missing_features(case: Case) -> Iterator[str]:
    """Yield the features that a case relies on and that no job or setting can express."""
    pod, args = case.pod, case.args
    for any_pod in (pod, *case.existing):
        if any(_extended(container) for container in (*any_pod.containers[1:], *any_pod.init_containers)):
            yield "extended resources of a container other than the first"
        if any(port.host_ip not in ("", "0.0.0.0") for box in any_pod.containers for port in box.ports):
            yield "hostIP"
    if case.services and not pod.topology_spread:
        yield "default spread constraints from Services"
    if case.plugin == "nodeunschedulable" and pod.tolerations:
        yield "tolerating a cordon"
    if args.hard_pod_affinity_weight != 1:
        yield "hardPodAffinityWeight"
    compares = any(row.operator in ("Gt", "Lt") for row in pod.tolerations)
    if (compares and not args.comparison_operators) or not (
        args.namespace_selector_enabled and args.node_inclusion_policy
    ):
        yield "disabled feature gates"
    if case.stage == "score" and not case.expect_error:
        if not case.normalized:
            yield "scores before normalization"
        own = pod.affinity
        prefers = own.pod.preferred or own.pod_anti.preferred
        if (
            case.plugin == "interpodaffinity"
            and not prefers
            and any(existing.affinity != Affinity() for existing in case.existing)
        ):
            yield "scoring a pod without preferences by the affinity of existing pods"


def with_literal_hostnames(row: dict[str, Any]) -> dict[str, Any]:
    """Give the hostname label another key in a case where some node lacks it, or has another value than its name.

    In a job file, ``kubernetes.io/hostname`` means the node's name, which every node has. Such a case is about an
    ordinary label.
    """
    case, _ = read_case(row)
    if all(node.labels.get(HOSTNAME_LABEL) == node.name for node in (*case.nodes, *case.infeasible_nodes)):
        return row
    renamed: dict[str, Any] = json.loads(json.dumps(row).replace(f'"{HOSTNAME_LABEL}"', '"example.com/hostname"'))
    return renamed


class Cluster:
    """The state of a case: its nodes, its existing pods as allocations, and the incoming pod as a pending job.

    Attributes:
        names: node names in the case, by slot. Candidates come first.
        pods: pod names in the case, by allocation ID.
    """

    def __init__(self, case: Case) -> None:
        self.state = FSM()
        nodes = [*case.nodes, *case.infeasible_nodes]
        self.names = [node.name for node in nodes]
        for slot, node in enumerate(nodes):
            name = node.name if node.name and self.names.count(node.name) == 1 else f"unnamed-{slot}"
            cpu, memory, pods, storage = (node.allocatable.get(resource, 0) for resource in _STANDARD)
            extended = {key: amount for key, amount in node.allocatable.items() if "/" in key and amount}
            capacity = Capacity(cpu, memory, pods, storage, extended)
            taints = tuple(Taint(row.key, row.value, TaintEffect(row.effect)) for row in node.taints)
            self._apply(commands.RegisterNode(name, "i1", "b1", capacity, "full", "", "", NOW_MS, node.labels, taints))
            if node.unschedulable:
                self._apply(commands.SetNodeState(name, NodeState.CORDONED, NOW_MS))
        self.pods: dict[str, str] = {}
        starts = sorted(pod.start_time_ns for pod in case.existing if pod.start_time_ns is not None)
        for number, pod in enumerate(case.existing):
            if pod.node_name in self.names:
                record = self._submit(job(f"existing-{number}", pod))
                started = len(starts) if pod.start_time_ns is None else starts.index(pod.start_time_ns)
                # Not a plan: cases put pods on nodes where a plan would be rejected, such as full ones.
                self.state.store.place(
                    record, 0, self.names.index(pod.node_name), index=self.state.index, time_ms=started
                )
                self.pods[record.allocation(0)] = pod.name
        self.incoming = self._submit(job("incoming", case.pod))

    def _submit(self, spec: ResolvedJob) -> JobRecord:
        self._apply(commands.SubmitJob(spec, "submit", -1, NOW_MS))
        return self.state.store.jobs.by_id[f"{spec.workload.namespace}/{spec.workload.job}"]

    def _apply(self, command: commands.Command) -> None:
        result = self.state.apply(self.state.index + 1, 1, commands.encode(command))
        if not result.ok:
            raise ValueError(result.message)


def job(name: str, pod: Pod) -> ResolvedJob:
    """Admit a pod as a job. It requests one PID, which stands in for a node's pod limit.

    Raises:
        JobFileError: admission rejects the job.
    """
    main, *others = pod.containers or [Container()]
    further = {f"container-{number}": container for number, container in enumerate(others)}
    inits = {f"init-{number}": container for number, container in enumerate(pod.init_containers)}
    ports = [port for container in pod.containers for port in container.ports if port.host_port]
    spec = job_from_object(
        {
            "name": name,
            "namespace": _namespace(pod.namespace),
            "kind": "batch",
            "command": ["/bin/true"],
            "labels": pod.labels,
            "priority": pod.priority,
            "preemptionPolicy": pod.preemption_policy or "PreemptLowerPriority",
            "resources": {"requests": _extended(main)},
            "containers": [{"name": key, "command": ["/bin/true"]} for key in further],
            "initContainers": [{"name": key, "command": ["/bin/true"]} for key in inits],
            "ports": [
                {"name": f"p{number}", "hostPort": port.host_port, "protocol": port.protocol or "TCP"}
                for number, port in enumerate(ports)
            ],
            "nodeSelector": pod.node_selector,
            "tolerations": [_fields(row) for row in pod.tolerations],
            "affinity": _affinity(pod.affinity),
            "topologySpreadConstraints": [_fields(row) for row in pod.topology_spread],
        }
    )
    # Cases use toy amounts, such as no CPU or two bytes, which a job file's defaults and minimums would change.
    total = total_amounts(spec, [_amounts(*container) for container in ({"": main} | further | inits).items()])
    return replace(
        resolve(spec),
        cpu_millicores=total.cpu_millicores,
        memory_bytes=total.memory_bytes,
        pids=1,
        storage_bytes=total.storage_bytes,
    )


def _amounts(name: str, container: Container) -> ContainerAmounts:
    return ContainerAmounts(name, Limits(0, 0, 0), *(container.requests.get(resource, 0) for resource in _STANDARD))


def _extended(container: Container) -> dict[str, int]:
    return {key: amount for key, amount in container.requests.items() if amount and key not in _STANDARD}


def _affinity(affinity: Affinity) -> dict[str, Any]:
    node: dict[str, Any] = {
        PREFERRED: [{"weight": row.weight, "preference": _fields(row.term)} for row in affinity.node.preferred]
    }
    if (terms := affinity.node.required_terms()) is not None:
        node[REQUIRED] = {"nodeSelectorTerms": to_builtins(terms)}
    return {"nodeAffinity": node} | {
        key: {
            REQUIRED: [_pod_term(row) for row in rules.required],
            PREFERRED: [{"weight": row.weight, "podAffinityTerm": _pod_term(row.term)} for row in rules.preferred],
        }
        for key, rules in (("podAffinity", affinity.pod), ("podAntiAffinity", affinity.pod_anti))
    }


def _pod_term(term: PodTerm) -> dict[str, Any]:
    return _fields(term) | {"namespaces": [_namespace(name) for name in term.namespaces]}


def _namespace(name: str) -> str:
    """Return a DNS label: upstream tests use namespace names that no cluster accepts."""
    return name.lower().replace(".", "--") or "unnamed"


def _fields(row: object) -> dict[str, Any]:
    return {name: value for name, value in to_builtins(row).items() if value not in (None, "")}

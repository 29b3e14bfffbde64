"""Translate Services."""

from __future__ import annotations

import re
from typing import Final

from scheduler.jobspec.kubernetes.labels import refuse_missing_labels
from scheduler.jobspec.manifest import Fields, Json, Resource, select_jobs
from scheduler.model.types import JOB_LABEL, POD_INDEX_LABEL, POD_NAME_LABEL

_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}")


def translate_service(spec: Fields) -> Json:
    """Return the body of a `ServiceSpec`."""
    kind = spec.get("type", str, "ClusterIP")
    if kind not in ("ClusterIP", "NodePort", "LoadBalancer"):
        spec.refuse("type", f"{kind[:40]} is not supported")
    ports = []
    for port in spec.children("ports"):
        number = port.get("port", int, 0)
        ports.append({"port": number, "targetPort": number} | port.take("name", "targetPort", "protocol", "nodePort"))
        if kind == "ClusterIP" and "nodePort" in ports[-1]:
            port.refuse("nodePort", "needs the type NodePort or LoadBalancer")
    if kind in ("NodePort", "LoadBalancer") and not all("nodePort" in port for port in ports):
        spec.warn("type", "no port is opened on all nodes without nodePort; `skerry service show` lists the endpoints")
    elif kind == "LoadBalancer":
        spec.warn("type", "no load balancer is created; the service is reachable at its nodePort")
    address = spec.get("clusterIP", str, "")
    if address not in ("", "None"):
        spec.warn("clusterIP", "ignored; Skerry assigns virtual IPs")
    return {
        **_selection(spec),
        "ports": ports,
        "headless": address == "None",
        "publish_not_ready": spec.get("publishNotReadyAddresses", bool, False),
    }


def _selection(spec: Fields) -> Json:
    """Translate the selector. The labels of one pod of a StatefulSet become a job's name and an allocation's index."""
    selector = dict(spec.get("selector", dict, {}))
    indexes = []
    if POD_NAME_LABEL in selector:
        selector[JOB_LABEL], _, index = str(selector.pop(POD_NAME_LABEL)).rpartition("-")
        indexes.append(index)
    if POD_INDEX_LABEL in selector:
        indexes.append(str(selector.pop(POD_INDEX_LABEL)))
    refuse_missing_labels(spec, "selector", selector)
    if not selector:
        why = f"needs another label besides {POD_INDEX_LABEL}" if indexes else "a service without one is not supported"
        spec.refuse("selector", why)
    if not indexes:
        return {"selector": selector}
    if indexes[0] != indexes[-1] or not _INDEX.fullmatch(indexes[0]):
        spec.refuse("selector", f"no pod has these labels; write, for example, {POD_NAME_LABEL}: db-0")
        return {"selector": selector}
    return {"selector": selector, "allocation_index": int(indexes[0])}


def check_pod_selection(spec: Fields, service: Resource, jobs: list[Json]) -> None:
    """Refuse a Service for one pod of a StatefulSet if it would also lead to another kind of workload."""
    if "allocation_index" not in service.body:
        return
    for job in select_jobs(jobs, service.namespace, service.body["selector"]):
        if job.get("kubernetes_kind") != "StatefulSet":
            spec.refuse("selector", f"would also select {job['name'][:63]}, which is not a StatefulSet")


def declare_target_ports(job: Json, resources: list[Resource]) -> bool:
    """Add the ports that a service targets, and return whether any was added.

    Kubernetes does not need them declared. Gateways, and nodes without a bridge network, reach only declared ports.
    """
    added = False
    for service in resources:
        if service.kind != "Service" or not select_jobs([job], service.namespace, service.body["selector"]):
            continue
        for port in service.body["ports"]:
            target = port["targetPort"], port.get("protocol", "TCP")
            declared = [
                (job_port.get("containerPort"), job_port.get("protocol", "TCP")) for job_port in job.get("ports", ())
            ]
            if isinstance(target[0], int) and target not in declared:
                job.setdefault("ports", []).append({"containerPort": target[0], "protocol": target[1]})
                added = True
    return added

"""Translate Services."""

from __future__ import annotations

from scheduler.jobspec.kubernetes.network_policy import CONTROLLER_LABELS
from scheduler.jobspec.manifest import Fields, Json, Resource, select_jobs


def translate_service(spec: Fields) -> Json:
    """Return the body of a `ServiceSpec`."""
    kind = spec.get("type", str, "ClusterIP")
    if kind not in ("ClusterIP", "NodePort", "LoadBalancer"):
        spec.refuse("type", f"{kind[:40]} is not supported")
    selector = spec.get("selector", dict, {})
    if not selector:
        spec.refuse("selector", "a service without a selector is not supported")
    for key in filter(selector.__contains__, CONTROLLER_LABELS):
        spec.refuse("selector", f"Skerry does not add the label {key}; one pod has the name POD.SERVICE")
    ports = []
    for port in spec.children("ports"):
        number = port.get("port", int, 0)
        ports.append({"port": number, "targetPort": number} | port.take("name", "targetPort", "protocol", "nodePort"))
    if kind in ("NodePort", "LoadBalancer") and not all("nodePort" in port for port in ports):
        spec.warn("type", "no port is opened on all nodes without nodePort; `skerry service show` lists the endpoints")
    elif kind == "LoadBalancer":
        spec.warn("type", "no load balancer is created; the service is reachable at its nodePort")
    address = spec.get("clusterIP", str, "")
    if address not in ("", "None"):
        spec.warn("clusterIP", "ignored; Skerry assigns virtual IPs")
    return {
        "selector": selector,
        "ports": ports,
        "headless": address == "None",
        "publish_not_ready": spec.get("publishNotReadyAddresses", bool, False),
    }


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
            declared = [(each.get("containerPort"), each.get("protocol", "TCP")) for each in job.get("ports", ())]
            if isinstance(target[0], int) and target not in declared:
                job.setdefault("ports", []).append({"containerPort": target[0], "protocol": target[1]})
                added = True
    return added

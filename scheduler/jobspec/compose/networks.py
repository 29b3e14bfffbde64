"""Translate the networks, names and published ports of Compose services.

In Docker, a name resolves to the containers' own addresses, healthy or not, and all their ports are reachable. The
job's `docker_names` describe its names. It also gets a headless service for other namespaces and for routes, because
its own service would have a virtual IP that forwards only declared ports. A network becomes a label, and ``ingress``
rules admit the jobs that have it.
"""

from __future__ import annotations

import re
from typing import Final

from scheduler.jobspec.compose.project import Project, Service, ignore, refuse
from scheduler.jobspec.manifest import Fields, Json
from scheduler.model.networking.catalog import DYNAMIC_PORTS

NETWORK_LABEL: Final = "network.compose"
_ALL_ADDRESSES: Final = ("", "0.0.0.0", "::")  # noqa: S104
_LOOPBACK: Final = ("127.0.0.1", "::1")
_ADDRESSES: Final = "Skerry assigns addresses, so use the service's name"


def translate_networks(project: Project) -> None:
    """Add the names, ports, labels, network rules and Service of every job."""
    for service in project.services.values():
        fields = service.fields
        fields.take("expose")  # it is documentation
        service.job |= _name_resolution(fields)
        service.job["docker_names"] = _docker_names(project, service)
        mode = fields.get("network_mode", str, "")
        if mode in ("host", "none"):
            service.job["network"] = mode
            if fields.get("ports", list, []):
                fields.warn("ports", f"ignored, as Docker does with network_mode {mode}")
        elif mode in ("", "bridge"):
            _connect(project, service, mode)
        else:
            fields.refuse("network_mode", "not supported; use host, none or networks")
    _avoid_hostname_clashes(project)


def _avoid_hostname_clashes(project: Project) -> None:
    """Keep the default hostname of ``db``, which is ``db-0``, from hiding a service that has this name."""
    by_job = {service.job["name"]: service for service in project.services.values()}
    for owner in project.services.values():
        names = owner.job["docker_names"]
        aliases = [alias for network in names.get("networks", ()) for alias in network.get("aliases", ())]
        for name in (owner.key, names.get("container_name", ""), names.get("hostname", ""), *aliases):
            numbered = re.fullmatch(r"(.+)-([0-9]{1,9})", name.lower())
            if numbered is None or (other := by_job.get(numbered[1], owner)) is owner:
                continue
            replicas = other.job.get("replicas", 1)
            if int(numbered[2]) >= replicas or "hostname" in other.job["docker_names"]:
                continue
            if replicas > 1:
                other.fields.refuse("name", f"a replica would get the hostname {name}, which {owner.key} uses")
            other.job["docker_names"]["hostname"] = f"{other.job['name']}-container"


def _docker_names(project: Project, service: Service) -> Json:
    """Return the job's names, without its networks."""
    fields = service.fields
    links = (link.partition(":") for link in fields.get("links", list, []))
    names: Json = {key: fields.get(key, str, "") for key in ("container_name", "hostname", "domainname")}
    names["links"] = {alias: key for key, _, alias in links if alias}
    chosen = {key: value for key, value in names.items() if value}
    return {"project": project.model["name"], "service": service.key, **chosen}


def _name_resolution(fields: Fields) -> Json:
    """Return the job's additions to ``/etc/hosts`` and ``/etc/resolv.conf``."""
    refuse(fields, {"dns": "the node's resolvers answer for names outside the cluster; see agent.dns_servers"})
    aliases = []
    for entry in fields.get("extra_hosts", list, []):
        name, _, address = entry.partition("=")
        if address == "host-gateway":
            fields.refuse("extra_hosts", "host-gateway is not supported; the node's address is in SKERRY_GATEWAY_IP")
        aliases.append({"ip": address.strip("[]"), "hostnames": [name]})
    options = [
        dict(zip(("name", "value"), text.split(":", 1), strict=False)) for text in fields.get("dns_opt", list, [])
    ]
    searches = fields.get("dns_search", list, [])
    config = {"searches": searches, "options": options} if searches or options else None
    values = {"hostAliases": aliases, "dnsConfig": config}
    return {key: value for key, value in values.items() if value}


def _connect(project: Project, service: Service, mode: str) -> None:
    fields, job = service.fields, service.job
    networks = fields.child("networks")
    joined = job["docker_names"]["networks"] = []
    labels, is_internal = {}, True
    for key in networks.value or [mode or "default"]:
        attachment = networks.child(key)
        refuse(attachment, {"ipv6_address": _ADDRESSES})
        if project.compose.is_in_experiment:
            attachment.take("ipv4_address")  # see `replace_fixed_addresses`
        else:
            refuse(attachment, {"ipv4_address": _ADDRESSES})
        name = project.definition("network", key).get("name", str, f"{project.model['name']}_{key}")
        aliases = attachment.get("aliases", list, [])
        joined.append({"name": name, "aliases": aliases} if aliases else {"name": name})
        labels[f"{NETWORK_LABEL}/{key}"] = "true"
        is_internal &= _is_internal(project, project.definition("network", key))
        if marker := project.global_name("network", key):
            project.add_data(marker, {}, is_secret=False)
    peers = [{"labels": {label: value}} for label, value in labels.items()]
    job |= {"labels": labels, "ingress": peers}
    if is_internal:
        job["egress"] = peers
        if fields.get("ports", list, []):
            fields.warn("ports", "ignored, as Docker does on an internal network")
    else:
        _publish(service)
    _add_service(project, service)


def _is_internal(project: Project, network: Fields) -> bool:
    """Check the definition of a network, and return whether it is cut off from the outside."""
    network.take("attachable")
    refuse(network, {"external": "a project's networks are its own"})
    ipam = network.child("ipam")
    if project.compose.is_in_experiment:
        ignore(ipam, {"config": _ADDRESSES})
    else:
        refuse(ipam, {"config": _ADDRESSES})
    if ipam.get("driver", str, "default") != "default":
        ipam.refuse("driver", f"not supported; {_ADDRESSES}")
    if network.get("driver", str, "bridge") not in ("bridge", "overlay"):
        network.refuse("driver", "not supported; use bridge or overlay")
    return network.get("internal", bool, False)


def _publish(service: Service) -> None:
    ports: list[Json] = []
    public: list[str] = []
    local: list[tuple[Fields, str]] = []
    for port in service.fields.children("ports"):
        port.take("mode", "name", "app_protocol")
        target, protocol = port.get("target", int, 0), port.get("protocol", str, "tcp").upper()
        published, address = str(port.get("published", object, "") or 0), port.get("host_ip", str, "")
        if re.fullmatch(r"[0-9]+-[0-9]+", published):  # Docker picks any one port of the range
            published = published.partition("-")[0]
            port.warn("published", f"every replica uses port {published}, so each needs a node of its own")
        if not published.isdecimal() or int(published) >= DYNAMIC_PORTS.start:
            port.refuse("published", f"use one port below {DYNAMIC_PORTS.start}, or leave it out for a dynamic port")
            continue
        if protocol not in ("TCP", "UDP"):
            port.refuse("protocol", "not supported; use tcp or udp")
        if address in _ALL_ADDRESSES:
            public.append(f"{target}/{protocol}")
        elif address in _LOOPBACK:
            local.append((port, f"{target}/{protocol}"))
            port.warn("host_ip", "the port is published at the node's address, and only the cluster may connect to it")
        else:
            port.refuse("host_ip", "not supported; a port is published at the address of its node")
        entry = {"containerPort": target, "protocol": protocol} | (
            {"hostPort": int(published)} if int(published) else {}
        )
        if entry not in ports:  # it can be listed for both IPv4 and IPv6
            ports.append(entry)
    for port, container_port in local:
        if container_port in public:  # ingress rules see only the container's port, so they would open both
            port.refuse("host_ip", f"port {container_port} is also published on all addresses; remove one of the two")
    if ports:
        service.job["ports"] = ports
    if public:
        service.job["ingress"].append({"cidr": "0.0.0.0/0", "ports": list(dict.fromkeys(public))})


def _add_service(project: Project, service: Service) -> None:
    ports = dict.fromkeys((port["containerPort"], port["protocol"]) for port in service.job.get("ports", ()))
    spec = {
        "clusterIP": "None",
        "publishNotReadyAddresses": True,
        "selector": {"skerry/job": service.job["name"]},
        "ports": [{"name": f"{kind.lower()}-{number}", "port": number, "protocol": kind} for number, kind in ports],
    }
    project.add("Service", service.job["name"], {"spec": spec})

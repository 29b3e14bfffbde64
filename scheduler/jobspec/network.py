"""Validate and resolve a job's ports and network mode, and the network rules of jobs and policies."""

from __future__ import annotations

from ipaddress import IPv4Network, ip_address

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from scheduler.errors import JobFileError, NetworkPolicyInvalid
from scheduler.jobspec.affinity import check_requirement
from scheduler.jobspec.schema import JobSpec, Port
from scheduler.model.networking.catalog import DYNAMIC_PORTS, NetworkPolicySpec
from scheduler.model.types import NetworkRule, NetworkRules, PortMatch

DOCKER_NAMES_BYTES_MAX = 4 << 10
"""Every node receives them in its catalog."""
HOSTS_BYTES_MAX = 32 << 10


class ResolvedNetwork(Struct, frozen=True):
    """The fields of `Workload` for the network and the ports."""

    network: str
    ports: tuple[tuple[str, int], ...]
    container_ports: tuple[int, ...]
    protocols: tuple[str, ...]
    subdomain: str | None


def resolve_network(spec: JobSpec) -> ResolvedNetwork:
    """Check the job's ports, and choose its network mode. Raises JobFileError."""
    _check_ports(spec)
    _check_names(spec)
    outside = [_host_port(spec, port) for port in spec.ports]
    inside = [_container_port(port) for port in spec.ports]
    maps = any(host not in (0, container) for host, container in zip(outside, inside, strict=True))
    uses_udp = any(port.protocol == "UDP" for port in spec.ports)
    has_rules = spec.ingress is not None or spec.egress is not None
    return ResolvedNetwork(
        network=spec.network or ("bridge" if maps or has_rules else ""),
        ports=tuple((port.name or "", host) for port, host in zip(spec.ports, outside, strict=True)),
        container_ports=() if inside == outside else tuple(inside),
        protocols=tuple(port.protocol for port in spec.ports) if uses_udp else (),
        subdomain=None if spec.subdomain == spec.name else spec.subdomain,
    )


def resolve_network_rules(spec: JobSpec) -> tuple[NetworkRules | None, NetworkRules | None]:
    """Return the job's ingress and egress rules. Raises JobFileError."""
    for field, rules in (("ingress", spec.ingress), ("egress", spec.egress)):
        if rules is not None and spec.network in ("host", "none"):
            why = f"{field} rules cannot be enforced with network {spec.network}"
            raise JobFileError(why, hint="use network bridge", field=field)
    for position, rule in enumerate(spec.ingress or ()):
        for wanted in rule.ports:
            match = PortMatch.parse(wanted)
            if match.name and not any(p.name == match.name and p.protocol in match.protocols for p in spec.ports):
                field = f"ingress[{position}].ports"
                hint = "use a number, or a name from ports"
                raise JobFileError(f"{field}: the job declares no port {wanted}", hint=hint, field=field)
    ingress = _resolve_rules("ingress", spec.ingress, spec.namespace)
    return ingress, _resolve_rules("egress", spec.egress, spec.namespace)


def resolve_network_policy(spec: NetworkPolicySpec) -> NetworkPolicySpec:
    """Return the policy with its rules resolved like a job's rules. Raises NetworkPolicyInvalid."""
    try:
        for position, requirement in enumerate(spec.selector.match_expressions):
            check_requirement(f"selector.matchExpressions[{position}]", requirement, of_nodes=False)
        ingress = _resolve_rules("ingress", spec.ingress, spec.namespace)
        egress = _resolve_rules("egress", spec.egress, spec.namespace)
    except JobFileError as error:
        raise NetworkPolicyInvalid(error.message, hint=error.hint, **error.details) from None
    return replace(spec, ingress=ingress, egress=egress)


def _resolve_rules(field: str, rules: NetworkRules | None, namespace: str) -> NetworkRules | None:
    if rules is None:
        return None
    return tuple(_resolve_rule(f"{field}[{position}]", rule, namespace) for position, rule in enumerate(rules))


def _resolve_rule(field: str, rule: NetworkRule, namespace: str) -> NetworkRule:
    """Return a rule that has a namespace, or else ranges without host bits."""
    if rule.cidr is not None:
        return replace(rule, cidr=_network(rule.cidr), excluded=tuple(map(_network, rule.excluded)))
    for position, requirement in enumerate(rule.expressions):
        check_requirement(f"{field}.matchExpressions[{position}]", requirement, of_nodes=False)
    return replace(rule, namespace=rule.namespace or namespace, labels=dict(sorted(rule.labels.items())))


def _network(cidr: str) -> str:
    return str(IPv4Network(cidr, strict=False))


def _container_port(port: Port) -> int:
    return port.container_port or port.host_port or 0


def _host_port(spec: JobSpec, port: Port) -> int:
    """Return the static host port, or 0 for a dynamic one."""
    return port.host_port or (_container_port(port) if spec.network == "host" else 0)


def _check_names(spec: JobSpec) -> None:
    if spec.docker_names and spec.hostname:
        hint = "set docker_names.hostname instead"
        raise JobFileError("hostname cannot be combined with docker_names", hint=hint, field="hostname")
    if len(msgspec.json.encode(spec.docker_names)) > DOCKER_NAMES_BYTES_MAX:
        why = f"docker_names has more than {DOCKER_NAMES_BYTES_MAX} bytes"
        raise JobFileError(why, hint="use fewer aliases and links", field="docker_names")
    servers = spec.dns_config.nameservers if spec.dns_config else ()
    if spec.dns_policy == "None" and not servers:
        hint = "add dnsConfig: {nameservers: [192.0.2.1]}"
        raise JobFileError("dnsPolicy None needs a name server", hint=hint, field="dnsConfig.nameservers")
    if spec.dns_config and spec.network == "none":
        raise JobFileError("a job with network none cannot use DNS", hint="leave dnsConfig out", field="dnsConfig")
    addresses = {f"dnsConfig.nameservers[{position}]": server for position, server in enumerate(servers)}
    addresses |= {f"hostAliases[{position}].ip": alias.ip for position, alias in enumerate(spec.host_aliases)}
    for field, address in addresses.items():
        try:
            ip_address(address)
        except ValueError:
            hint = "write an address such as 192.0.2.1"
            raise JobFileError(f"{field}: {address} is not an IP address", hint=hint, field=field) from None
    if sum(len(alias.ip) + len(name) + 2 for alias in spec.host_aliases for name in alias.hostnames) > HOSTS_BYTES_MAX:
        why = f"hostAliases has more than {HOSTS_BYTES_MAX} bytes"
        raise JobFileError(why, hint="serve the names with DNS, and set dnsConfig", field="hostAliases")


def _check_ports(spec: JobSpec) -> None:
    if spec.network == "none" and spec.ports:
        raise JobFileError(
            "a job with network none cannot have ports",
            hint="leave the ports out, or use network bridge",
            field="ports",
        )
    seen: dict[tuple[str, object, str], int] = {}
    for position, port in enumerate(spec.ports):
        _check_port(spec, port, f"ports[{position}]")
        host = _host_port(spec, port)
        number = ("hostPort", host) if port.host_port else ("containerPort", port.container_port)
        for field, value, key, what in (
            ("name", port.name, ("name", port.name, ""), "name"),
            (*number, ("host" if host else "dynamic", number[1], port.protocol), "number"),
        ):
            if value and seen.setdefault(key, position) != position:
                raise JobFileError(
                    f"ports[{position}].{field} {value!r} is taken by ports[{seen[key]}]",
                    hint=f"give each port its own {what}",
                    field=f"ports[{position}].{field}",
                )


def _check_port(spec: JobSpec, port: Port, path: str) -> None:
    host = _host_port(spec, port)
    if not _container_port(port):
        raise JobFileError(
            f"{path} has no number",
            hint="add the port that the program listens on, such as containerPort: 8080",
            field=f"{path}.containerPort",
        )
    if spec.network == "host" and _container_port(port) != host:
        raise JobFileError(
            f"{path}.containerPort: a job with network host listens directly on hostPort",
            hint="leave one of them out, or use network bridge",
            field=f"{path}.containerPort",
        )
    if host in DYNAMIC_PORTS:
        field = f"{path}.{'hostPort' if port.host_port else 'containerPort'}"
        raise JobFileError(
            f"{field}: host ports from {DYNAMIC_PORTS.start} on are assigned dynamically",
            hint="use a lower port, or only a containerPort on the bridge network",
            field=field,
        )

"""The layout of a development cluster: names, ports, proxied links and configuration files.

```
DIR/plan.json              names, ports and the directory's format; kept between runs
DIR/dev.json               how to reach the cluster; exists only while it runs
DIR/token, DIR/chaos-token credentials, readable only by the owner; without TLS, also DIR/link-token
DIR/gateway-token          the gateway's own API token, created when it first starts
DIR/gateway-catalog.json   its last catalog, with which it can restart while the replicas are down
DIR/ca.pem, DIR/ca-key.pem the CA; DIR/tls/n1/ … hold the key and certificate of each process
DIR/secrets-key            the key that encrypts secrets; only replicas read it
DIR/n1.toml … a1.toml, proxy.json
DIR/prometheus.yml         a Prometheus configuration that scrapes this cluster
DIR/n1/ … DIR/a1/          data directory of each process
DIR/registry/              pushed images; DIR/registry-password protects them
DIR/trace/*.jsonl          the trace
DIR/trace-checkpoint       its compacted past, from which the next chaos run reads on
DIR/logs/*.log             output of each process, rotated to *.log.1
DIR/control.sock           the supervisor's control socket
DIR/n1.faults …            the clock and disk faults of each replica and agent
DIR/a1.sock …              each agent's chaos endpoint, if the cluster runs as root
```
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import secrets
import socket
import sys
from pathlib import Path
from typing import Annotated, Any

import msgspec
import yaml
from msgspec import Meta, Struct
from msgspec.structs import replace

from agents.node.fingerprint import node_pids
from chaos.trace.sentence import pluralise
from cluster.compatibility import STORAGE_FORMAT
from cluster.config.loader import load
from cluster.identity.principal import node_token
from cluster.runtime.data_format import read_format, refusal_of
from cluster.runtime.files import replace_file, write_private
from cluster.runtime.installation import SHARE
from cluster.runtime.links import check_output
from skerry.dev.credentials import provision
from skerry.dev.origin import check_origin, mark_origin
from skerry.errors import DevError
from skerry.tokens import agent_chaos_token, chaos_token

HOST = "127.0.0.1"
UPLINK = "uplink"
"""Names this machine's link to the agents' network namespaces."""
PORT_LOW, PORT_HIGH = 20_000, 31_000
"""Below the kernel's ephemeral range, so that a restarted process finds its port free."""
PORT_TRIES = 200
PORT_BLOCK = 32
"""Ports are reserved in blocks of this size."""
_reservations = contextlib.ExitStack()
REPLICAS_DEFAULT, AGENTS_DEFAULT = 3, 4
CPU_DEFAULT, MEMORY_DEFAULT = 1_000, 1 << 30
"""The capacity of each node, in millicores and bytes."""
REPLICAS_MAX = 9
AGENTS_MAX = 64
_Name = Annotated[str, Meta(pattern=r"^[a-z0-9-]+$(?!\n)")]
"""The name of a cluster, replica or agent. It is restricted, because it becomes part of a path."""


class Replica(Struct, frozen=True):
    """One replica's name and ports."""

    id: _Name
    links_port: int
    api_port: int


class Link(Struct, frozen=True):
    """A directed link: `source` dials `port`, and the chaos proxy forwards to `target`'s link port."""

    source: str
    target: str
    port: int

    @property
    def name(self) -> str:
        """The link's name in the chaos proxy."""
        return f"{self.source}~{self.target}"


class ClusterLayout(Struct, frozen=True):
    """The names, ports and node sizes of a development cluster.

    Attributes:
        addresses: The address of each replica and agent, if they run in network namespaces. There is then no proxy.
        agent_subnet: The /24 of the agents, if only they run in network namespaces.
        network_range: The range of the workloads' addresses. It is chosen at the first start.
    """

    cluster: _Name
    replicas: tuple[Replica, ...]
    agents: tuple[_Name, ...]
    links: tuple[Link, ...]
    chaos_port: int
    agent_cpu_millicores: int
    agent_memory_bytes: int
    addresses: dict[str, str] = {}
    tls: bool = True
    agent_subnet: str = ""
    network_range: str = ""
    format: int = STORAGE_FORMAT

    @property
    def gateway(self) -> str:
        """The address at which the agents reach this machine."""
        return self.agent_subnet.replace(".0/24", ".254") or HOST

    def agent_addresses(self) -> dict[str, str]:
        """Return the address of each agent in `agent_subnet`, if there is one."""
        numbered = enumerate(self.agents if self.agent_subnet else (), start=1)
        return {agent: self.agent_subnet.replace(".0/24", f".{number}") for number, agent in numbered}

    def listen_address(self, link: Link) -> str:
        """Return the address on which the chaos proxy accepts a link."""
        return f"{self.gateway if link.source in self.agents else HOST}:{link.port}"

    def host_of(self, name: str) -> str:
        """Return the address on which a replica listens."""
        return self.addresses.get(name, HOST)

    def links_of(self, source: str) -> dict[str, str]:
        """Return the addresses that `source` dials, by target replica: the proxy's, if there is one."""
        if self.addresses:
            return {r.id: f"{self.host_of(r.id)}:{r.links_port}" for r in self.replicas if r.id != source}
        return {link.target: self.listen_address(link) for link in self.links if link.source == source}

    def routes_of(self, source: str) -> dict[str, str]:
        """Map each replica's real link address to the proxy address that `source` dials.

        A replica that rejoins advertises its real address, and must still be reached through the proxy.
        """
        own = {replica.id: f"{self.host_of(replica.id)}:{replica.links_port}" for replica in self.replicas}
        return {own[target]: address for target, address in self.links_of(source).items()}

    def apis(self) -> dict[str, str]:
        """Return the API base URLs by replica ID."""
        return {r.id: f"{'https' if self.tls else 'http'}://{self.host_of(r.id)}:{r.api_port}" for r in self.replicas}

    def process_names(self) -> list[str]:
        """Return the names of all supervised processes, in start order."""
        return [*(() if self.addresses else ("proxy",)), *(r.id for r in self.replicas), *self.agents]


def make_layout(replicas: int, agents: int, cpu_millicores: int, memory_bytes: int) -> ClusterLayout:
    """Choose names and free ports for a new cluster.

    Raises:
        DevError: There are not enough consecutive free ports.
    """
    links = replicas * (replicas - 1) + agents * replicas
    ports = iter(free_ports(2 * replicas + links + 1))
    members = tuple(Replica(f"n{i}", next(ports), next(ports)) for i in range(1, replicas + 1))
    agent_ids = tuple(f"a{i}" for i in range(1, agents + 1))
    sources = [*(member.id for member in members), *agent_ids]
    pairs = [(source, member.id) for source in sources for member in members if source != member.id]
    return ClusterLayout(
        cluster=f"dev-{secrets.token_hex(3)}",
        replicas=members,
        agents=agent_ids,
        links=tuple(Link(source, target, next(ports)) for source, target in pairs),
        chaos_port=next(ports),
        agent_cpu_millicores=cpu_millicores,
        agent_memory_bytes=memory_bytes,
    )


def free_ports(count: int) -> list[int]:
    """Find `count` consecutive free ports. No other process gets them until this one exits, or calls this again.

    A port looks free until its process has started, and again while a fault keeps that process down.
    """
    for _ in range(PORT_TRIES):
        _reservations.close()
        low = PORT_LOW + secrets.randbelow(PORT_HIGH - PORT_LOW - count)
        ports = list(range(low, low + count))
        if all(map(_reserve, {port // PORT_BLOCK for port in ports})) and all(map(port_is_free, ports)):
            return ports
    raise DevError(
        f"no {count} free ports in a row between {PORT_LOW} and {PORT_HIGH}",
        hint="stop programs that listen there, or use fewer replicas and agents",
    )


def _reserve(block: int) -> bool:
    """Bind a name in the abstract namespace. Like a port, it belongs to the network namespace, and to no user."""
    try:
        _reservations.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0skerry-ports-{block}")
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return False
    return True


def port_is_free(port: int) -> bool:
    """Return whether `port` can be bound on the loopback address."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):
                return False
            raise
    return True


def load_or_make_layout(
    directory: Path, replicas: int | None, agents: int | None, cpu_millicores: int | None, memory_bytes: int | None
) -> ClusterLayout:
    """Load the layout saved in `directory`, or create one. None selects the saved or default value.

    Node capacity may change between runs. The numbers of replicas and agents may not.

    Raises:
        DevError: The directory holds a cluster of another size or version, a corrupt layout, or unrelated files.
            Or it was not created here.
        UnsafePath: See `check_output`.
    """
    check_directory(directory)
    file = directory / "plan.json"
    if not file.exists():
        if directory.exists() and any(directory.iterdir()):
            raise DevError(
                f"{directory} is not empty and holds no development cluster",
                hint="pass an empty or new directory with --dir",
            )
        replicas = REPLICAS_DEFAULT if replicas is None else replicas
        agents = AGENTS_DEFAULT if agents is None else agents
        layout = make_layout(replicas, agents, cpu_millicores or CPU_DEFAULT, memory_bytes or MEMORY_DEFAULT)
        directory.mkdir(parents=True, exist_ok=True)
        mark_origin(directory)
        write_layout(directory, layout)
        return layout
    try:
        layout = msgspec.json.decode(file.read_bytes(), type=ClusterLayout)
    except msgspec.MsgspecError as error:
        raise DevError(f"{file} is corrupt: {error}", hint="restore that file, or pass another --dir") from None
    if replicas not in (None, len(layout.replicas)) or agents not in (None, len(layout.agents)):
        size = f"{pluralise(len(layout.replicas), 'replica')} and {pluralise(len(layout.agents), 'agent')}"
        raise DevError(
            f"{directory} holds a cluster of {size}",
            hint=f"pass --replicas {len(layout.replicas)} --agents {len(layout.agents)}, or another --dir",
        )
    return replace(
        layout,
        agent_cpu_millicores=cpu_millicores or layout.agent_cpu_millicores,
        agent_memory_bytes=memory_bytes or layout.agent_memory_bytes,
        format=STORAGE_FORMAT,  # an older directory needs nothing else: each start rewrites its configuration
    )


def check_directory(directory: Path) -> None:
    """Raise a SkerryError if `directory` has links, or a cluster that was created elsewhere or has another format."""
    check_output(directory)
    found = read_format(directory / "plan.json")
    if refusal := refusal_of(found, str(directory)):
        raise DevError(refusal.message, hint=refusal.hint)
    if (directory / "plan.json").exists():
        check_origin(directory, found)


def write_layout(directory: Path, layout: ClusterLayout) -> None:
    """Save the layout for the next start."""
    plan = json.dumps(msgspec.to_builtins(layout), indent=1)
    replace_file(directory / "plan.json", plan.encode(), 0o600, is_durable=True)  # nothing opens without it


def taken_ports(layout: ClusterLayout) -> list[int]:
    """Return the layout's ports that are already in use."""
    ports = [p for r in layout.replicas for p in (r.links_port, r.api_port)]
    ports += [link.port for link in layout.links] + [layout.chaos_port]
    return [port for port in ports if not port_is_free(port)]


def write_files(directory: Path, layout: ClusterLayout, extra: dict[str, str]) -> None:
    """Write the layout, credentials and each process's configuration file. Existing credentials are kept.

    Args:
        extra: Additional settings by dotted key. A prefix such as ``a4:`` limits a key to one process.
    """
    write_layout(directory, layout)
    for name in ("secrets-key", "token", "link-token"):
        if not (directory / name).exists():
            write_private(directory / name, secrets.token_hex(32) + "\n")
    write_private(directory / "chaos-token", chaos_token(_read_token(directory / "token")) + "\n")
    if layout.tls:
        _write_certificates(directory, layout, extra)
    for sub in ("trace", "logs"):
        (directory / sub).mkdir(exist_ok=True)
    for member in layout.replicas:
        write_config(
            directory / f"{member.id}.toml",
            _replica_settings(directory, layout, member) | _settings_for(extra, member.id),
        )
    endpoints = chaos_endpoints(directory, layout, extra)
    for agent in layout.agents:
        chaos = {
            "agent.chaos_listen": endpoints.get(agent, ""),
            "security.chaos_token": agent_chaos_token(_read_token(directory / "chaos-token"), agent),
        }
        write_config(
            directory / f"{agent}.toml", _agent_settings(directory, layout, agent) | chaos | _settings_for(extra, agent)
        )
    links_ports = {r.id: r.links_port for r in layout.replicas}
    proxies = [
        {"name": link.name, "listen": layout.listen_address(link), "upstream": f"{HOST}:{links_ports[link.target]}"}
        for link in layout.links
    ]
    write_private(directory / "proxy.json", json.dumps(proxies, indent=1))


def chaos_endpoints(directory: Path, layout: ClusterLayout, extra: dict[str, str]) -> dict[str, str]:
    """Return the address of each agent's chaos endpoint, unless it is off. Faults on workloads need root."""
    endpoints = {}
    for agent in layout.agents:
        default = str(directory.absolute() / f"{agent}.sock") if os.geteuid() == 0 else ""
        if address := _settings_for(extra, agent).get("agent.chaos_listen", default):
            endpoints[agent] = address
    return endpoints


def write_prometheus_config(directory: Path, layout: ClusterLayout, gateway_address: str | None) -> None:
    """Write the equivalent of ``deploy/prometheus/prometheus.yml``.

    Args:
        gateway_address: The ``HOST:PORT`` of the gateway's metrics, or None if the cluster has no gateway.
    """
    directory = directory.absolute()

    def job(name: str, path: str) -> dict[str, Any]:
        return {
            "job_name": name,
            "metrics_path": path,
            **({"scheme": "https", "tls_config": {"ca_file": str(directory / "ca.pem")}} if layout.tls else {}),
            "authorization": {"credentials_file": str(directory / "token")},
            "static_configs": [
                {"targets": [url.partition("://")[2]], "labels": {"instance": replica}}
                for replica, url in layout.apis().items()
            ],
        }

    any_replica = {"metric_relabel_configs": [{"action": "labeldrop", "regex": "instance"}]}
    jobs = [job("skerry", "/metrics"), job("skerry-nodes", "/metrics/nodes") | any_replica]
    if gateway_address is not None:
        target = {"targets": [gateway_address], "labels": {"instance": "gateway"}}
        jobs.append({"job_name": "skerry-gateways", "static_configs": [target]})
    config = {
        "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
        "rule_files": [str(SHARE / "deploy" / "prometheus" / "alerts.yml")],
        "scrape_configs": jobs,
    }
    write_private(directory / "prometheus.yml", yaml.safe_dump(config, sort_keys=False))


def _read_token(file: Path) -> str:
    return file.read_text(encoding="utf-8").strip()


def _write_certificates(directory: Path, layout: ClusterLayout, extra: dict[str, str]) -> None:
    key = "security.certificate_lifetime_s"
    lifetime_s = load(None, {}, {key: extra.get(key)}).config.security.certificate_lifetime_s
    hosts = {replica.id: (layout.host_of(replica.id),) for replica in layout.replicas}
    provision(directory, directory / "tls", layout.cluster, hosts, layout.agents, lifetime_s)


def _credentials(directory: Path, layout: ClusterLayout, name: str) -> dict[str, Any]:
    if layout.tls:
        return {"security.tls_dir": str(directory / "tls" / name)}
    settings: dict[str, Any] = {"security.allow_clear_text": True}  # network namespaces have other addresses
    if name in layout.agents:
        return settings | {"security.node_token": node_token(_read_token(directory / "link-token"), name)}
    return settings | {"security.link_token_file": str(directory / "link-token")}


def _settings_for(extra: dict[str, str], process: str) -> dict[str, str]:
    """Select the extra settings for one process. Per-process settings override the shared settings."""
    own = {key.partition(":")[2]: value for key, value in extra.items() if key.startswith(f"{process}:")}
    return {key: value for key, value in extra.items() if ":" not in key} | own


def _common_settings(directory: Path, layout: ClusterLayout, name: str) -> dict[str, Any]:
    return _credentials(directory, layout, name) | {
        "cluster.name": layout.cluster,
        "trace.dir": str(directory / "trace"),
    }


def _replica_settings(directory: Path, layout: ClusterLayout, member: Replica) -> dict[str, Any]:
    host = layout.host_of(member.id)
    network = {"network.range": layout.network_range, "network.subnet_prefix": 22} if layout.network_range else {}
    return _common_settings(directory, layout, member.id) | {
        **network,
        "security.api_token_file": str(directory / "token"),
        "replica.id": member.id,
        "security.secrets_key_file": str(directory / "secrets-key"),
        "replica.data_dir": str(directory / member.id),
        "replica.listen_links": f"{host}:{member.links_port}",
        "replica.listen_api": f"{host}:{member.api_port}",
        "replica.peers": layout.links_of(member.id) | {member.id: f"{host}:{member.links_port}"},
        "links.routes": layout.routes_of(member.id),
    }


def _agent_settings(directory: Path, layout: ClusterLayout, agent: str) -> dict[str, Any]:
    shared_pids = node_pids(sys.maxsize) // len(layout.agents)  # the agents share one kernel
    return _common_settings(directory, layout, agent) | {
        "agent.id": agent,
        "agent.data_dir": str(directory / agent),
        "agent.address": (layout.addresses or layout.agent_addresses()).get(agent, HOST),
        "agent.dns_servers": [layout.gateway] if layout.agent_subnet else [],
        "agent.replicas": list(layout.links_of(agent).values()),
        "links.routes": layout.routes_of(agent),
        "agent.cpu": f"{layout.agent_cpu_millicores}m",
        "agent.memory": str(layout.agent_memory_bytes),
        "agent.pids": max(1, min(node_pids(), shared_pids)),
        "agent.stop_workloads_on_exit": True,
        "agent.system_paths": sorted({sys.prefix, sys.base_prefix} - {"/", "/usr", "/usr/local"}),
    }


def write_config(file: Path, settings: dict[str, Any]) -> None:
    """Write dotted settings as a TOML file."""
    sections: dict[str, list[str]] = {}
    for key, value in settings.items():
        section, _, name = key.partition(".")
        sections.setdefault(section, []).append(f"{name} = {_toml(value)}")
    write_private(file, "\n\n".join(f"[{s}]\n" + "\n".join(lines) for s, lines in sections.items()) + "\n")


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{json.dumps(k)} = {_toml(v)}" for k, v in value.items()) + " }"
    return json.dumps(value, ensure_ascii=False)  # JSON and TOML write strings, numbers, booleans and arrays alike

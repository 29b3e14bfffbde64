"""Validate the agent's configuration and convert it to `AgentSettings`."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path

import msgspec
import structlog
from msgspec import Struct

from agents.node import cpus, gpus
from agents.node.gpus import GpuTopology
from cluster.config.loader import LoadedConfig
from cluster.config.quantities import UnitError
from cluster.config.settings import ImagesSection
from cluster.errors import ClearText, ConfigError
from cluster.identity.tls import is_loopback
from scheduler.model.containers.drivers import CRIU, DRIVERS
from scheduler.model.types import (
    DEFAULT_POOL,
    NO_CPUS,
    NO_GPUS,
    UNITS_MAX,
    Cpus,
    Extended,
    Gpus,
    Taint,
    check_labels,
    parse_taint,
)
from scheduler.model.units import GPUS_MAX

log = structlog.get_logger(__name__)


class AgentSettings(Struct, frozen=True, kw_only=True):
    """Validated settings of one agent process."""

    node: str
    directory: Path
    cluster: str
    replicas: tuple[str, ...]
    """Peer addresses of the replicas, as ``host:port``. The agent may connect to any of them."""
    token: str
    """The node token in clear text, or "" with TLS."""
    tls_directory: Path | None = None
    address: str = "127.0.0.1"
    """The node's IPv4 address when the agent started."""
    address_name: str = ""
    """The name that `address` was resolved from, or "" if it was given literally."""
    pool: str = DEFAULT_POOL
    cpu_millicores: int = 0
    memory_bytes: int = 0
    pids: int = 0
    storage_bytes: int = 0
    extended: dict[str, int] = {}
    """Counts of extended resources, such as ``example.com/fpga``."""
    gpus: Gpus = NO_GPUS
    gpu_topology: GpuTopology = GpuTopology()
    """The devices of `gpus`. Empty if only their number is known."""
    cpus: Cpus = NO_CPUS
    labels: dict[str, str] = {}
    taints: tuple[Taint, ...] = ()
    cgroup_root: str = ""
    cgroups: str = "auto"
    drivers: tuple[str, ...] = ("oci",)
    driver_settings: dict[str, str] = {}
    network_mtu: int = 0
    dns_servers: tuple[str, ...] = ()
    open_firewall: bool = True
    gateway_addresses: tuple[str, ...] = ()
    namespace_entries: int = 65_536
    workload_users: str = ""
    images: ImagesSection = ImagesSection()
    host_paths: tuple[str, ...] = ()
    system_paths: tuple[str, ...] = ()
    stop_workloads_on_exit: bool = False
    chaos_listen: str = ""
    chaos_token: str = ""
    heartbeat_s: float = 1.0
    confirm_timeout_s: float = 0.0
    """0 means a third of the lease."""
    usage_s: float = 1.0
    exited_retained: int = 256
    workload_open_files: int = 0
    """The soft limit on open files that the agent had before it raised its own."""
    trace_directory: Path | None = None
    trace_roll_bytes: int = 64 << 20
    heartbeat_sample: int = 50
    routes: Mapping[str, str] = {}
    """Address overrides: replica address -> address to dial instead, such as a chaos proxy."""


def settings_from(loaded: LoadedConfig) -> AgentSettings:
    """Build the agent's settings. Raises ConfigError for a missing or invalid value."""
    loaded.require("agent.id", "agent.data_dir", "agent.replicas")
    config = loaded.config
    loaded.require_credentials("security.node_token", (*config.agent.replicas, *config.links.routes.values()))
    agent, trace = config.agent, config.trace
    try:
        key = "agent.labels"
        check_labels(agent.labels)
        key = "agent.taints"
        taints = tuple(parse_taint(text) for text in agent.taints)
    except UnitError as error:
        raise loaded.invalid(key, str(error), hint=error.hint) from None
    if unknown := [name for name in agent.drivers if name not in (*DRIVERS, CRIU)]:
        key = "agent.drivers"
        hint = f"choose from {', '.join((*DRIVERS, CRIU))}"
        raise loaded.invalid(key, f"{unknown[0]!r} is not a driver", hint=hint)
    topology = _gpu_topology(loaded)
    devices = _gpus(loaded, topology)
    exclusive = _cpus(loaded, has_gpu_places=bool(devices.places))
    address = _address(loaded)
    return AgentSettings(
        node=agent.id,
        directory=Path(agent.data_dir).absolute(),
        cluster=config.cluster.name,
        replicas=agent.replicas,
        token=config.security.node_token,
        tls_directory=Path(config.security.tls_dir).absolute() if config.security.tls_dir else None,
        address=address,
        address_name="" if agent.address == address else agent.address,
        pool=agent.pool,
        cpu_millicores=agent.cpu_millicores or 1000 * sum(len(threads) for _, threads in exclusive.cores),
        memory_bytes=agent.memory_bytes,
        pids=agent.pids,
        storage_bytes=agent.storage_bytes,
        extended=_extended(loaded),
        gpus=devices,
        gpu_topology=topology,
        cpus=exclusive,
        labels=dict(sorted(agent.labels.items())),
        taints=taints,
        cgroup_root=agent.sandbox_root,
        cgroups=agent.cgroups,
        drivers=tuple(dict.fromkeys(("oci", *agent.drivers))),
        driver_settings={
            "microvm_kernel": agent.microvm_kernel and str(Path(agent.microvm_kernel).absolute()),
            "microvm_accelerator": agent.microvm_accelerator,
        },
        network_mtu=agent.network_mtu,
        dns_servers=_dns_servers(loaded),
        open_firewall=agent.open_firewall,
        namespace_entries=agent.namespace_entries,
        gateway_addresses=agent.gateway_addresses,
        workload_users=agent.workload_users,
        images=config.images,
        host_paths=agent.host_paths,
        system_paths=agent.system_paths,
        stop_workloads_on_exit=agent.stop_workloads_on_exit,
        chaos_listen=_chaos_listen(loaded),
        chaos_token=config.security.chaos_token,
        heartbeat_s=agent.heartbeat_ms / 1000,
        confirm_timeout_s=agent.confirm_timeout_ms / 1000,
        usage_s=agent.usage_interval_ms / 1000,
        exited_retained=config.retention.exited_attempts,
        trace_directory=Path(trace.dir) if trace.dir else None,
        trace_roll_bytes=trace.roll_bytes,
        heartbeat_sample=trace.heartbeat_sample,
        routes=config.links.routes,
    )


def _address(loaded: LoadedConfig) -> str:
    """Resolve the node's address, because other nodes put it into their firewall rules."""
    key, address = "agent.address", loaded.config.agent.address
    try:
        return socket.gethostbyname(address)
    except (OSError, UnicodeError) as error:
        raise loaded.invalid(
            key, f"{address} has no IPv4 address: {error}", hint="write the address at which others reach this node"
        ) from None


def _chaos_listen(loaded: LoadedConfig) -> str:
    address = loaded.config.agent.chaos_listen
    if address:
        loaded.require("security.chaos_token")
    is_local = not address or address.startswith("/") or is_loopback(address.rpartition(":")[0])
    if not is_local and not loaded.config.security.allow_clear_text:
        raise ClearText(
            f"agent.chaos_listen: {address} is not a loopback address, and the chaos endpoint has no TLS",
            hint="use a Unix socket; on a trusted network, pass --allow-clear-text",
            key="security.allow_clear_text",
        )
    return address


def _dns_servers(loaded: LoadedConfig) -> tuple[str, ...]:
    key = "agent.dns_servers"
    try:
        return tuple(str(ip_address(server)) for server in loaded.config.agent.dns_servers)
    except ValueError as error:
        raise loaded.invalid(key, str(error), hint="leave the port out") from None


def _extended(loaded: LoadedConfig) -> dict[str, int]:
    key = "agent.resources"
    try:
        return dict(sorted(msgspec.convert(loaded.config.agent.resources, Extended).items()))
    except msgspec.ValidationError as error:
        raise loaded.invalid(
            key, str(error), hint=f"write a domain and a name, such as example.com/fpga, and 1 to {UNITS_MAX}"
        ) from None


def _cpus(loaded: LoadedConfig, *, has_gpu_places: bool) -> Cpus:
    agent = loaded.config.agent
    if agent.cpu_policy != "static":
        if agent.reserved_cpus or (agent.topology_policy != "none" and not has_gpu_places):
            key = "agent.reserved_cpus" if agent.reserved_cpus else "agent.topology_policy"
            raise ConfigError(
                f"{key} has no effect without the static CPU policy",
                hint='set agent.cpu_policy = "static"',
                key=key,
                origin=loaded.origin(key),
            )
        return Cpus(policy=agent.topology_policy)
    try:
        return cpus.discover(os.sched_getaffinity(0), agent.reserved_cpus, agent.topology_policy)
    except ValueError as error:
        key = "agent.reserved_cpus"
        raise loaded.invalid(key, str(error), hint="list some of the node's CPUs, but not all, such as 0-1,8") from None


def _gpu_topology(loaded: LoadedConfig) -> GpuTopology:
    agent, key = loaded.config.agent, "agent.gpu_topology"
    if not agent.gpu_topology:
        try:
            return GpuTopology() if agent.gpus == "none" else gpus.discover()
        except (OSError, ValueError) as error:  # such as in a container that sees the driver, but not its library
            log.warning("cannot discover GPUs", why=str(error), hint=f'set {key}, or agent.gpus = "none"')
            return GpuTopology()
    try:
        if agent.gpus:
            raise ValueError("agent.gpus is set too")
        return gpus.read_topology(Path(agent.gpu_topology))
    except (OSError, ValueError) as error:
        raise loaded.invalid(
            key, str(error), hint="name a file like hardware/gpus.toml of `skerry examples`, and omit agent.gpus"
        ) from None


def _gpus(loaded: LoadedConfig, topology: GpuTopology) -> Gpus:
    """Return the GPUs to offer: all that were found, or as many as `agent.gpus` says."""
    if loaded.config.agent.gpus in ("", "none"):
        return topology.advertised()
    count, _, model = loaded.config.agent.gpus.partition(":")
    if int(count or 0) > GPUS_MAX:
        raise loaded.invalid("agent.gpus", f"{count} GPUs are more than a node may have", hint=f"at most {GPUS_MAX}")
    if int(count) == len(topology.gpus):
        return msgspec.structs.replace(topology.advertised(), model=model)
    return Gpus(int(count), model)

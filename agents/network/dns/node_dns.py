"""The agent's side of DNS: keep the node's DNS server running, and point workloads at it."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from agents.network import files, host
from agents.network.dns.lookups import Follow, serve_lookups
from agents.network.dns.resolv_conf import resolv_conf
from agents.network.dns.resolver_launcher import ResolverOptions, ensure_resolver, host_resolvers
from agents.network.problems import NetworkProblems
from agents.network.saved_state import SavedState
from agents.prestart.hooks import Launch, NodeFault
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import GATEWAY_OFFSET
from agents.sandboxer.messages import Mount
from agents.sandboxer.protocol import directory_name
from agents.settings import AgentSettings
from cluster.runtime.version import build_version
from scheduler.model.agent_protocol import Key
from scheduler.model.containers.task import Task

RESOLVER_EXITS_MAX: Final = 3
OWN_RESOLV_CONFS: Final = "resolv.d"


class NodeDns:
    """The DNS server's process, and the workloads' ``resolv.conf`` files in `directory`."""

    def __init__(
        self,
        settings: AgentSettings,
        directory: Path,
        bridge_name: str,
        saved: SavedState,
        thread: host.NetworkThread,
        problems: NetworkProblems,
    ) -> None:
        self._settings = settings
        self._directory = directory
        self._bridge_name = bridge_name
        self._saved = saved
        self._thread = thread
        self._problems = problems
        self._lookups_socket = Path(firewall.state_path(self._bridge_name, firewall.LOOKUPS))
        self._lookups: asyncio.Server | None = None
        self._resolver_exits = 0
        """How many checks in a row have found the DNS server dead."""

    async def ensure_server(self, subnet: IPv4Network, follow: Follow) -> int:
        """Start or adopt the server, and return its port. `follow` gets the topics of its lookups. Raises OSError."""
        if self._lookups is None:
            self._lookups = await serve_lookups(self._lookups_socket, follow)
        options = ResolverOptions(
            gateway=str(subnet[GATEWAY_OFFSET]),
            subnet=str(subnet),
            catalog_file=str(self._saved.catalog_file),
            workloads_file=str(self._saved.workloads_file),
            upstream=self._settings.dns_servers,
            version=build_version(),
            lookups_socket="" if self._settings.chaos_listen else str(self._lookups_socket),
        )
        return await self._thread.run(ensure_resolver, self._bridge_name, options)

    def check_server(self) -> bool:
        """Return whether the server is running, and warn if it keeps exiting."""
        self._resolver_exits = 0 if firewall.resolver_pid(self._bridge_name) else self._resolver_exits + 1
        log_file = firewall.state_path(self._bridge_name, firewall.RESOLVER_LOG)
        problem = f"names do not resolve, because the DNS server keeps exiting: see {log_file}"
        self._problems.warn("dns", problem if self._resolver_exits >= RESOLVER_EXITS_MAX else "")
        return not self._resolver_exits

    def close(self) -> None:
        """Stop listening to the server, which keeps running."""
        if self._lookups is not None:
            self._lookups.close()

    def mount_resolv_conf(self, launch: Launch, cluster_server: str) -> None:
        """Mount the namespace's ``resolv.conf``, or the attempt's if its job has DNS settings. Raises NodeFault."""
        assignment, workload = launch.assignment, launch.assignment.workload
        is_own = has_own_resolv_conf(workload.task)
        path = self._directory / f"{workload.namespace}.resolv.conf"
        if is_own:
            path = self._directory / OWN_RESOLV_CONFS / directory_name(assignment.allocation, assignment.epoch)
        text = resolv_conf(workload, cluster_server, host_resolvers()).text().encode()
        try:
            if not path.exists() or path.read_bytes() != text:
                files.replace_file(path, text, 0o644)
        except OSError as error:
            raise NodeFault(f"preparing its network: {error.strerror or error}") from None
        launch.mounts.append(Mount(str(path), "/etc/resolv.conf", read_only=True, optional=not is_own))

    def collect(self, live: frozenset[Key]) -> None:
        """Delete the ``resolv.conf`` files of all attempts except `live`."""
        if paths := list((self._directory / OWN_RESOLV_CONFS).glob("*")):
            kept = {directory_name(*key) for key in live}
            for path in paths:
                if path.name not in kept:
                    path.unlink()


def has_own_resolv_conf(task: Task) -> bool:
    """Return whether a task's DNS settings differ from those of its namespace."""
    return task.dns_config is not None or task.docker_names is not None or task.dns_policy != "ClusterFirstWithHostNet"

"""A Nomad cluster of three servers and one client, with mutual TLS between them and HTTPS for the API."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import aiohttp

from benchmarks.peers.loads import SHELL, TASK_CPU_MILLI, TASK_MEMORY_MIB, Options
from benchmarks.peers.servers import Servers
from cluster.identity.certificates import Authority
from cluster.identity.principal import Role
from cluster.identity.tls import CA, CERTIFICATE, KEY, api_client_context
from cluster.net.connector import tcp_connector

SERVERS: Final = (1, 2, 3)
CLIENT: Final = 4
PORTS: Final = {"http": 4610, "rpc": 4620, "serf": 4630}
"""An agent listens on these plus its number."""
API: Final = f"https://127.0.0.1:{PORTS['http'] + SERVERS[0]}"
CERTIFICATE_LIFETIME_S: Final = 86_400


class Nomad:
    """Implements `TaskRunner` with one of Nomad's task drivers."""

    def __init__(self, servers: Servers, driver: str) -> None:
        self._servers = servers
        self._driver = driver

    async def submit(self, name: str, count: int, command: Sequence[str]) -> None:
        """Register a batch job with one task per allocation."""
        task = {
            "Name": "main",
            "Driver": self._driver,
            "Config": {"command": command[0], "args": command[1:]},
            "Resources": {"CPU": TASK_CPU_MILLI, "MemoryMB": TASK_MEMORY_MIB},
            "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        }
        group = {"Name": "main", "Count": count, "EphemeralDisk": {"SizeMB": 10}, "Tasks": [task]}
        await self._servers.call(f"{API}/v1/jobs", {"Job": {"ID": name, "Type": "batch", "TaskGroups": [group]}})

    async def is_complete(self, name: str, count: int) -> bool:
        """Read the job's summary."""
        summary = await self._servers.call(f"{API}/v1/job/{name}/summary")
        return bool(summary["Summary"]["main"]["Complete"] == count)


@asynccontextmanager
async def task_runner(directory: Path, options: Options, driver: str) -> AsyncIterator[Nomad]:
    """Start the cluster, and wait until the client offers `driver`."""
    Authority.create(directory, "bench")
    async with aiohttp.ClientSession(connector=tcp_connector(ssl=api_client_context(directory / CA))) as http:
        servers = Servers(directory, http)

        async def servers_are_ready() -> bool:
            # A client that registers before the signing key exists retries only after 15 s or more.
            keys = (await servers.call(f"{API}/.well-known/jwks.json"))["keys"]
            return bool(keys) and len(await servers.call(f"{API}/v1/status/peers")) == len(SERVERS)

        async def client_is_ready() -> bool:
            nodes = await servers.call(f"{API}/v1/nodes")
            return any(node["Status"] == "ready" and node["Drivers"][driver]["Healthy"] for node in nodes)

        server = {"enabled": True, "bootstrap_expect": len(SERVERS), "server_join": _join("serf")}
        for number in SERVERS:
            _start_agent(servers, number, {"server": server})
        await servers.until(servers_are_ready)
        plugins = [{"raw_exec": {"config": {"enabled": True}}}]
        _start_agent(servers, CLIENT, {"client": _client(directory, options, driver), "plugin": plugins})
        await servers.until(client_is_ready)
        yield Nomad(servers, driver)


def libraries(ldd_output: str) -> list[str]:
    """Return the paths in the output of ldd, including the dynamic loader's."""
    return re.findall(r"(/\S+) \(0x", ldd_output)


def _start_agent(servers: Servers, number: int, role: dict[str, Any]) -> None:
    name = f"nomad{number}"
    common = {
        "name": name,
        "data_dir": str(servers.directory / name),
        "log_level": "warn",
        "bind_addr": "127.0.0.1",
        "advertise": dict.fromkeys(PORTS, "127.0.0.1"),
        "ports": {protocol: port + number for protocol, port in PORTS.items()},
        "tls": _tls(servers.directory, name, "server" if number in SERVERS else "client"),
        "disable_update_check": True,
        "consul": {"auto_advertise": False, "server_auto_join": False, "client_auto_join": False},
    }
    servers.write(f"{name}.json", common | role)
    servers.start(name, "nomad", "agent", f"-config={name}.json")


def _tls(directory: Path, name: str, role: str) -> dict[str, Any]:
    """Issue an agent's certificate, and return its ``tls`` block. As in Skerry, API clients need no certificate."""
    files = directory / f"{name}-tls"
    # Only a replica's certificate has host names. Nomad expects its role and region there.
    Authority(directory).provision(files, Role.REPLICA, name, CERTIFICATE_LIFETIME_S, hosts=[f"{role}.global.nomad"])
    paths = {"ca_file": str(files / CA), "cert_file": str(files / CERTIFICATE), "key_file": str(files / KEY)}
    return {"http": True, "rpc": True, "verify_server_hostname": True, **paths}


def _join(protocol: str) -> dict[str, Any]:
    return {"retry_join": [f"127.0.0.1:{PORTS[protocol] + number}" for number in SERVERS], "retry_interval": "250ms"}


def _client(directory: Path, options: Options, driver: str) -> dict[str, Any]:
    return {
        "enabled": True,
        "server_join": _join("rpc"),
        "network_interface": "lo",
        "alloc_mounts_dir": str(directory / "alloc_mounts"),
        "cpu_total_compute": options.slots * TASK_CPU_MILLI,
        "memory_total_mb": 2 * options.slots * TASK_MEMORY_MIB,
        "chroot_env": _minimal_chroot(directory / "chroot"),
        # Otherwise the client deletes the directories of finished allocations during the load.
        "gc_max_allocs": 10 * options.tasks + 100,
        "gc_disk_usage_threshold": 100,
        "gc_inode_usage_threshold": 100,
        "options": {
            "driver.allowlist": driver,
            "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean,consul,vault",
        },
    }


def _minimal_chroot(directory: Path) -> dict[str, str]:
    """Return a ``chroot_env`` with only what the task needs. By default, every task gets all of /usr and /lib.

    The files are copied to Nomad's file system first, so that it can hard-link them.
    """
    linked = subprocess.run(["ldd", SHELL], capture_output=True, text=True, check=True).stdout  # noqa: S603, S607
    directory.mkdir()
    return {str(shutil.copy(file, directory)): file for file in (SHELL, "/etc/passwd", *libraries(linked))}

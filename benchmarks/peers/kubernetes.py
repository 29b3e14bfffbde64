"""A Kubernetes control plane: three etcd members, kube-apiserver and kube-scheduler. Its nodes have no kubelets."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import Struct

from benchmarks.peers.loads import Options, concurrently
from benchmarks.peers.servers import Servers
from benchmarks.submit.load import JOB
from benchmarks.submit.nodes import CORES, REALISTIC_CAPACITY, node_name
from cluster.net.connector import tcp_connector

API: Final = "https://127.0.0.1:6443"
PODS: Final = f"{API}/api/v1/namespaces/default/pods"
KUBECONFIG: Final = "kubeconfig.json"
PODS_PER_NODE: Final = 110
_METADATA_ONLY: Final = {"Accept": "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}


class _Metadata(Struct, rename="camel"):
    name: str = ""
    resource_version: str = ""


class _Object(Struct):
    metadata: _Metadata
    message: str = ""


class _WatchEvent(Struct):
    type: str
    object: _Object


def parse_event(line: bytes) -> tuple[str, str]:
    """Return the name and resource version of a watch event's pod. Raises RuntimeError for an error event."""
    event = msgspec.json.decode(line, type=_WatchEvent)
    if event.type == "ERROR":
        raise RuntimeError(f"the watch of pods failed: {event.object.message}")
    return event.object.metadata.name, event.object.metadata.resource_version


class Kubernetes:
    """Implements `ControlPlane`."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._bound: dict[str, asyncio.Event] = {}

    @property
    def pids(self) -> Sequence[int]:
        """The etcd members, the API server and the scheduler."""
        return self._servers.pids

    async def place(self) -> None:
        """Create a pod, and wait until it is bound to a node."""
        name = f"pod-{len(self._bound)}"
        bound = self._bound[name] = asyncio.Event()
        container = {"name": "main", "image": "none", "command": JOB["command"], "resources": JOB["resources"]}
        await self._servers.call(PODS, {"metadata": {"name": name}, "spec": {"containers": [container]}})
        await bound.wait()

    async def watch(self) -> None:
        """Follow the bound pods until cancelled. The server may end a watch at any time, so it is resumed."""
        version = "0"
        while True:
            query = {"watch": "true", "fieldSelector": "spec.nodeName!=", "resourceVersion": version}
            async with self._servers.http.get(PODS, params=query, headers=_METADATA_ONLY) as response:
                response.raise_for_status()
                async for line in response.content:
                    name, version = parse_event(line)
                    self._bound[name].set()


@asynccontextmanager
async def api_server(directory: Path, etcd_members: int) -> AsyncIterator[Servers]:
    """Start etcd and the API server. Further programs can connect with `KUBECONFIG`."""
    token = secrets.token_hex(16)
    async with aiohttp.ClientSession(
        headers={"Authorization": f"Bearer {token}"},
        connector=tcp_connector(limit=0, ssl=False),  # the API server signs its own certificate
        timeout=aiohttp.ClientTimeout(total=None),
    ) as http:
        servers = Servers(directory, http)
        _start_api_server(servers, _start_etcd(servers, etcd_members), token)
        _write_kubeconfig(servers, token)
        await servers.until(lambda: servers.call(f"{API}/api/v1/namespaces/default"))
        await servers.until(lambda: servers.call(PODS))
        yield servers


@asynccontextmanager
async def control_plane(directory: Path, options: Options) -> AsyncIterator[Kubernetes]:
    """Start the control plane and create the nodes."""
    async with api_server(directory, etcd_members=3) as servers:
        await concurrently(options.nodes, 32, lambda number: servers.call(f"{API}/api/v1/nodes", _node(number)))
        _start_scheduler(servers)
        system = Kubernetes(servers)
        async with asyncio.TaskGroup() as group:
            watch = group.create_task(system.watch())
            yield system
            watch.cancel()


def _node(number: int) -> dict[str, object]:
    capacity = {"cpu": str(CORES), "memory": str(REALISTIC_CAPACITY.memory_bytes), "pods": str(PODS_PER_NODE)}
    return {
        "metadata": {"name": node_name(number)},
        "status": {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]},
    }


def _start_etcd(servers: Servers, members: int) -> list[str]:
    """Start the members, and return their client URLs."""
    numbers = range(1, members + 1)
    peers = {f"etcd{number}": f"http://127.0.0.1:{2480 + number}" for number in numbers}
    clients = [f"http://127.0.0.1:{2380 + number}" for number in numbers]
    for (name, peer), client in zip(peers.items(), clients, strict=True):
        servers.start(
            name,
            "etcd",
            f"--name={name}",
            f"--initial-cluster={','.join(map('='.join, peers.items()))}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            "--logger=zap",
            "--log-level=error",
        )
    return clients


def _start_api_server(servers: Servers, etcd: Sequence[str], token: str) -> None:
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    (servers.directory / "accounts.key").write_bytes(key)
    (servers.directory / "tokens.csv").write_text(f"{token},bench,bench,system:masters\n", encoding="utf-8")
    servers.start(
        "kube-apiserver",
        "kube-apiserver",
        f"--etcd-servers={','.join(etcd)}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",  # the others reject a loopback address
        "--cert-dir=certificates",
        "--token-auth-file=tokens.csv",
        f"--service-account-issuer={API}",
        "--service-account-key-file=accounts.key",
        "--service-account-signing-key-file=accounts.key",
        "--service-cluster-ip-range=10.0.0.0/24",
        "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition",  # both need kube-controller-manager
        "--enable-priority-and-fairness=false",
        "--max-requests-inflight=0",
        "--max-mutating-requests-inflight=0",
    )


def _write_kubeconfig(servers: Servers, token: str) -> None:
    kubeconfig = {
        "clusters": [{"name": "bench", "cluster": {"server": API, "insecure-skip-tls-verify": True}}],
        "users": [{"name": "bench", "user": {"token": token}}],
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
        "current-context": "bench",
    }
    servers.write(KUBECONFIG, kubeconfig)


def _start_scheduler(servers: Servers) -> None:
    configuration = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": KUBECONFIG, "qps": -1},  # the default allows 50 requests a second
        "leaderElection": {"leaderElect": False},
    }
    servers.write("scheduler.json", configuration)
    servers.start("kube-scheduler", "kube-scheduler", "--config=scheduler.json", "--secure-port=0")

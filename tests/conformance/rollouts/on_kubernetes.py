"""Run sequences on the real Deployment and ReplicaSet controllers. This module stands in for the scheduler and kubelet.

Each sequence has its own namespace. All take their steps together, so that one list of pods serves all of them.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from benchmarks.peers import programs
from benchmarks.peers.kubernetes import API, KUBECONFIG, api_server
from benchmarks.peers.run import run_isolated
from benchmarks.peers.servers import Servers
from tests.conformance.rollouts.sequences import Copy, Outcome, Sequence, Step, is_good

POLL_S = 0.3
QUIET_S = 1.5
"""How long nothing may change after the controllers' status has caught up."""
TIMEOUT_S = 1800

Json = dict[str, Any]


class Namespace:
    """One sequence's Deployment, and its node."""

    def __init__(self, servers: Servers, name: str, sequence: Sequence) -> None:
        self.name = name
        self.sequence = sequence
        self.running: dict[str, Copy] = {}
        self._servers = servers
        self._pods = f"{API}/api/v1/namespaces/{name}/pods"
        self._deployments = f"{API}/apis/apps/v1/namespaces/{name}/deployments"
        self._failing: list[str] = []

    async def take_step(self, number: int) -> None:
        step = self.sequence.steps[number]
        if number == 0:
            await self._servers.call(f"{API}/api/v1/namespaces", {"metadata": {"name": self.name}})
            await self._servers.call(self._deployments, step.deployment.manifest())
        else:
            await self._cause_event(step)

    async def _cause_event(self, step: Step) -> None:
        match step.action:
            case "apply":
                await self._patch(f"{self._deployments}/web", {"/spec": step.deployment.manifest()["spec"]})
            case "fail":
                self._failing = step.victims(self.running)
            case "recover":
                self._failing = []
            case "displace":
                for name in step.victims(self.running):
                    async with self._servers.http.delete(f"{self._pods}/{name}") as response:
                        response.raise_for_status()

    async def act_as_node(self, pods: list[Json]) -> bool:
        """Start the pods that fit, oldest first, and report their probes. Return whether anything changed.

        No pod is bound to a node, so the API server deletes one without waiting for a kubelet.
        """
        before = self.running
        self.running = {}
        free_cpus = self.sequence.room - sum(pod["status"]["phase"] == "Running" for pod in pods)
        # Nothing writes to a pending pod, so its resource version tells when it was created.
        for pod in sorted(pods, key=lambda pod: int(pod["metadata"]["resourceVersion"])):
            name, [container] = pod["metadata"]["name"], pod["spec"]["containers"]
            if pod["status"]["phase"] == "Pending":
                cpus = int(container["resources"]["requests"]["cpu"])
                if cpus > free_cpus:
                    continue
                free_cpus -= cpus
            copy = Copy(container["image"], is_good(container["image"]) and name not in self._failing)
            self.running[name] = copy
            if copy != before.get(name):
                await self._report(name, copy.is_ready)
        return self.running != before

    async def _report(self, pod: str, is_ready: bool) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        await self._patch(f"{self._pods}/{pod}/status", {"/status/phase": "Running", "/status/conditions": [condition]})

    async def _patch(self, url: str, values: Json) -> None:
        operations = [{"op": "add", "path": path, "value": value} for path, value in values.items()]
        headers = {"Content-Type": "application/json-patch+json"}
        async with self._servers.http.patch(url, json=operations, headers=headers) as response:
            if response.status != 404:  # a controller may have deleted the pod
                response.raise_for_status()


async def _list(servers: Servers, path: str) -> dict[str, list[Json]]:
    """Return the objects of one kind, by namespace."""
    by_namespace = defaultdict(list)
    for item in (await servers.call(f"{API}/{path}"))["items"]:
        by_namespace[item["metadata"]["namespace"]].append(item)
    return by_namespace


def _has_caught_up(deployment: Json, replica_sets: list[Json], pods: list[Json], ready: int) -> bool:
    """Return whether the controllers have seen the latest specifications and pods, and have acted on them."""
    for controlled in (deployment, *replica_sets):
        if controlled["status"].get("observedGeneration") != controlled["metadata"]["generation"]:
            return False
    wanted = Counter({replica_set["metadata"]["name"]: replica_set["spec"]["replicas"] for replica_set in replica_sets})
    existing = Counter(pod["metadata"]["ownerReferences"][0]["name"] for pod in pods)
    status = deployment["status"]
    return wanted == existing and (status.get("replicas", 0), status.get("availableReplicas", 0)) == (len(pods), ready)


async def _settle(servers: Servers, namespaces: list[Namespace]) -> None:
    """Act as the nodes until all is quiet. A quiet time alone would end too early on a busy machine."""
    quiet_since_s = time.monotonic()
    while True:
        polled_s = time.monotonic()
        pods = await _list(servers, "api/v1/pods")
        changes = await asyncio.gather(*(namespace.act_as_node(pods[namespace.name]) for namespace in namespaces))
        if any(changes) or not await _have_caught_up(servers, namespaces, pods):
            quiet_since_s = time.monotonic()
        elif polled_s - quiet_since_s >= QUIET_S:
            return
        await asyncio.sleep(POLL_S)


async def _have_caught_up(servers: Servers, namespaces: list[Namespace], pods: dict[str, list[Json]]) -> bool:
    deployments = await _list(servers, "apis/apps/v1/deployments")
    replica_sets = await _list(servers, "apis/apps/v1/replicasets")
    for namespace in namespaces:
        name = namespace.name
        ready = sum(copy.is_ready for copy in namespace.running.values())
        if not _has_caught_up(deployments[name][0], replica_sets[name], pods[name], ready):
            return False
    return True


async def _run(directory: Path, sequences: list[Sequence]) -> list[list[Outcome]]:
    async with api_server(directory, etcd_members=1) as servers:
        servers.start(
            "kube-controller-manager",
            "kube-controller-manager",
            f"--kubeconfig={KUBECONFIG}",
            "--controllers=deployment,replicaset",
            "--leader-elect=false",
            "--secure-port=0",
            "--kube-api-qps=-1",  # the default allows 20 requests a second
        )
        namespaces = [Namespace(servers, f"sequence-{number}", sequence) for number, sequence in enumerate(sequences)]
        outcomes: dict[str, list[Outcome]] = {namespace.name: [] for namespace in namespaces}
        for number in range(max(len(sequence.steps) for sequence in sequences)):
            unfinished = [namespace for namespace in namespaces if number < len(namespace.sequence.steps)]
            await asyncio.gather(*(namespace.take_step(number) for namespace in unfinished))
            await _settle(servers, unfinished)
            for namespace in unfinished:
                outcomes[namespace.name].append(list(namespace.running.values()))
        return list(outcomes.values())


def run(sequences: list[Sequence]) -> list[list[Outcome]]:
    """Return the outcome of each step of each sequence. Needs root, to give Kubernetes a network namespace."""
    for program in ("etcd", "kube-apiserver", "kube-controller-manager"):
        programs.install(program, print)
    with TemporaryDirectory(prefix="skerry-rollouts-") as place:
        directory = Path(place)
        (directory / "sequences.json").write_bytes(msgspec.json.encode(sequences))
        try:
            output = run_isolated([sys.executable, "-m", __name__, place], directory / "worker.log", TIMEOUT_S)
        except subprocess.SubprocessError as error:
            for log in sorted(directory.glob("*.log")):
                error.add_note(f"--- {log.name}\n{log.read_text(errors='replace')[-2000:]}")
            raise
    return msgspec.json.decode(output, type=list[list[Outcome]])


def _work(directory: Path) -> None:
    sequences = msgspec.json.decode((directory / "sequences.json").read_bytes(), type=list[Sequence])
    print(msgspec.json.encode(asyncio.run(_run(directory, sequences))).decode())


if __name__ == "__main__":
    _work(Path(sys.argv[1]))

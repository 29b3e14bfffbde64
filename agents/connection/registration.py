"""What a node tells the cluster about itself when it opens a session: capacity, labels, taints and problems."""

from __future__ import annotations

from agents.connection import lease
from agents.connection.session import Conditions
from agents.errors import SessionRejected
from agents.health.node_health import NodeHealth
from agents.images.pull import missing_packages
from agents.network.interfaces import WorkloadNetwork
from agents.node import fingerprint
from agents.node.data_dir import DataDir
from agents.node.fingerprint import driver_labels
from agents.prestart.downward import DownwardApi
from agents.sandboxer.messages import SandboxerHello
from agents.settings import AgentSettings
from agents.storage.disk_pressure import DiskPressure
from cluster.protocols import Clock
from scheduler.model.agent_protocol import PROTOCOL_VERSION, AgentHello, SessionAccepted
from scheduler.model.types import LABELS_MAX, LEAVING, TAINTS_MAX, Cpus, Taint, TaintEffect

PROBLEMS_CHARS_MAX = 4096
"""The limit of a registration's text."""


class Registration:
    """The node's description, and the cluster that it belongs to.

    Attributes:
        downward: The part of the description that workloads can read. It holds the node's current address.
        is_leaving: Whether the node has the ``leaving`` taint, because its agent is stopping all workloads.
    """

    def __init__(
        self,
        settings: AgentSettings,
        data_dir: DataDir,
        clock: Clock,
        pressure: DiskPressure,
        health: NodeHealth | None,
        network: WorkloadNetwork | None,
    ) -> None:
        self._settings = settings
        self._data_dir = data_dir
        self._clock = clock
        self._pressure = pressure
        self._health = health
        self._network = network
        self.capacity = fingerprint.capacity(
            cpu_millicores=settings.cpu_millicores,
            memory_bytes=settings.memory_bytes,
            pids=settings.pids,
            storage_bytes=settings.storage_bytes,
            extended=settings.extended,
            directory=data_dir.directory,
        )
        self.downward = DownwardApi(settings.node, settings.address, self.capacity)
        self.is_leaving = False

    def conditions(self, sandboxer: SandboxerHello) -> Conditions:
        """Return the taints, problems and address that a hello would carry now."""
        leaving = (Taint(LEAVING, "", TaintEffect.NO_SCHEDULE),) if self.is_leaving else ()
        pressure = self._pressure.taints(lease.now_ns(self._clock) / 1e9)
        lacking = self._lacking_controllers(sandboxer.controllers)
        unhealthy = self._health.taints if self._health else ()
        taints = (*leaving, *pressure, *unhealthy, *self._settings.taints)
        problems = (
            *(self._health.problems if self._health else ()),
            sandboxer.isolation_why,
            *lacking.values(),
            *(self._network.problems if self._network else ()),
        )
        text = "; ".join(dict.fromkeys(filter(None, problems)))
        return taints[:TAINTS_MAX], text[:PROBLEMS_CHARS_MAX], self.downward.address

    def hello(self, sandboxer: SandboxerHello) -> AgentHello:
        """Build the node's registration message. The incarnation in it is the sandboxer's."""
        taints, problems, address = self.conditions(sandboxer)
        lacking = self._lacking_controllers(sandboxer.controllers)
        detected = driver_labels(
            sandboxer.drivers, sandboxer.driver_costs, missing_packages(), sandboxer.driver_packages
        )
        if len(sandboxer.drivers) > 1:  # a simulated node must not depend on the machine that simulates it
            detected |= fingerprint.PLATFORM_LABELS
        labels = dict([*self._settings.labels.items(), *detected.items()][:LABELS_MAX])
        has_bridge = self._network is None or self._network.has_bridge
        # The sandboxer has tested only the interfaces, and the kernel may have rejected the rules.
        isolation = sandboxer.isolation
        if not has_bridge:
            isolation = isolation.replace("network bridge", "network host")
        return AgentHello(
            PROTOCOL_VERSION,
            self._settings.node,
            sandboxer.incarnation,
            sandboxer.boot_id,
            self._data_dir.cluster_id,
            self.capacity,
            isolation,
            problems,
            address,
            labels=labels,
            taints=taints,
            installation=self._data_dir.installation,
            gpus=self._settings.gpus,
            pool=self._settings.pool,
            bridge=has_bridge,
            cpus=Cpus(policy=self._settings.cpus.policy) if "cpuset" in lacking else self._settings.cpus,
            catalog=(0, 0) if self._network is None else self._network.catalog_position,
            topics=() if self._network is None else self._network.subscription.topics,
            network_digest=0 if self._network is None else self._network.network_digest,
        )

    def _lacking_controllers(self, available: tuple[str, ...] | None) -> dict[str, str]:
        """Return the cgroup controllers that the node's hardware needs and lacks, each with the consequence."""
        needed = {
            "cpuset": self._settings.cpus.cores and "the static CPU policy is off",
            "devices": self._settings.gpu_topology.gpus and "only mount namespaces hide the GPUs of other workloads",
        }
        return {
            name: f"no {name} cgroup controller: {effect}"
            for name, effect in needed.items()
            if effect and available is not None and name not in available
        }

    def bind_cluster(self, response: SessionAccepted) -> None:
        """Bind the node to the first cluster that accepts it. Raises SessionRejected for any other cluster."""
        if response.cluster_id and self._data_dir.cluster_id and response.cluster_id != self._data_dir.cluster_id:
            raise SessionRejected(
                f"replica {response.replica} is in cluster {response.cluster_id}, "
                f"this node in {self._data_dir.cluster_id}",
                hint="point the agent at its own cluster's replicas, or use an empty data directory",
                refusal="wrong-cluster",
            )
        if response.cluster_id:
            self._data_dir.bind_cluster(response.cluster_id)

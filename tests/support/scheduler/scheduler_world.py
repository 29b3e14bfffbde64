"""A scheduler state machine with shortcuts for applying commands, for tests without I/O."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import numpy as np

from scheduler.engine.rules import gpus
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.containers.task import Task
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.responses.allocations import Allocation
from scheduler.model.types import (
    NO_CPUS,
    NO_GPUS,
    Capacity,
    ContainerStatus,
    Cpus,
    Exit,
    Gpus,
    Limits,
    ResolvedJob,
    RestartPolicy,
    Workload,
)
from scheduler.state.results import JobResult, LossResult, NodeResult, PlanResult, PoolResult, StatusResult
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.state_queries import node_detail

GIB = 1 << 30
MIB = 1 << 20

OK = Exit(code=0, signal=None, reason="exited", status_known=True)
BAD = Exit(code=1, signal=None, reason="exited", status_known=True)
OOM = Exit(code=None, signal=9, reason="oom", status_known=True)
LOST = Exit(code=None, signal=None, reason="lost", status_known=False)
NODE_FAULT = Exit(code=None, signal=None, reason="node-fault", status_known=False)
STOPPED = Exit(code=None, signal=15, reason="stopped", status_known=True)


def job(name: str = "web", **changes: Any) -> ResolvedJob:
    """Return a job of 1 × (100m, 64Mi, 10 PIDs). `changes` overrides fields; `ports` and `udp` are port numbers."""
    ports, udp = changes.pop("ports", ()), changes.pop("udp", ())
    kind = changes.pop("kind", "service")
    workload = Workload(
        job=name,
        namespace=changes.pop("namespace", "default"),
        kind=kind,
        task=Task(
            command=changes.pop("command", ("/bin/sleep", "60")),
            env=changes.pop("env", {}),
            containers=changes.pop("containers", ()),
            termination_grace_period_seconds=changes.pop("grace_s", 5),
            active_deadline_seconds=changes.pop("active_deadline_s", 0) or None,
        ),
        limits=changes.pop("limits", Limits(0, 0, 0)),
        ports=tuple((f"p{number}", number) for number in (*ports, *udp)),
        protocols=("TCP",) * len(ports) + ("UDP",) * len(udp) if udp else (),
        on_disconnect=changes.pop("on_disconnect", "keep"),
    )
    values: dict[str, Any] = {
        "replicas": 1,
        "cpu_millicores": 100,
        "memory_bytes": 64 * MIB,
        "pids": 10,
        "restart_policy": RestartPolicy.ALWAYS if kind == "service" else RestartPolicy.ON_FAILURE,
        "backoff_limit": -1 if kind == "service" or changes.get("restart_policy") == RestartPolicy.NEVER else 6,
    }
    return ResolvedJob(workload=workload, **(values | changes))


class SchedulerWorld:
    """A scheduler state, its log index and a clock that the test advances."""

    def __init__(
        self,
        *nodes: str,
        cpu: int = 4000,
        memory: int = 4 * GIB,
        pids: int = 1000,
        network: ClusterNetwork | None = None,
    ) -> None:
        self.network = network
        """The settings with which nodes register. Without them, they get no subnets."""
        self.state = FSM()
        self.now_ms = 1_000_000
        self.log: list[bytes] = []
        self._request = 0
        self._sequence = 0
        for node in nodes:
            self.register(node, cpu=cpu, memory=memory, pids=pids)

    def apply(self, command: commands.Command) -> Any:
        data = commands.encode(command)
        self.log.append(data)
        return self.state.apply(self.state.index + 1, 1, data)

    def register(
        self,
        node: str,
        *,
        cpu: int = 4000,
        memory: int = 4 * GIB,
        pids: int = 1000,
        incarnation: str = "i1",
        boot: str = "b1",
        installation: str = "",
        gpus: Gpus = NO_GPUS,
        cpus: Cpus = NO_CPUS,
        storage: int = 0,
        extended: dict[str, int] | None = None,
        pool: str = "default",
        labels: dict[str, str] | None = None,
    ) -> NodeResult:
        capacity = Capacity(cpu, memory, pids, storage, extended or {})
        command = commands.RegisterNode(
            node, incarnation, boot, capacity, "full", "", "10.0.0.1", self.now_ms,
            installation=installation, gpus=gpus, cpus=cpus, pool=pool, labels=labels or {}, network=self.network,
        )  # fmt: skip
        return self.apply(command)

    def submit(self, spec: ResolvedJob, *, request: str | None = None, expected: int = -1) -> JobResult:
        self._request += 1
        return self.apply(commands.SubmitJob(spec, request or f"r{self._request}", expected, self.now_ms))

    def stop(self, name: str = "web", *, request: str | None = None) -> JobResult:
        self._request += 1
        return self.apply(commands.StopJob("default", name, request or f"r{self._request}", self.now_ms))

    def lose(self, *nodes: str) -> LossResult:
        """Declare nodes lost, as the current leader would."""
        losses = []
        for node in nodes:
            entry = self.state.registration(node)
            assert entry is not None, f"{node} is not registered"
            losses.append(commands.Loss(node, entry.incarnation, entry.registered_index, 16_000))
        return self.apply(commands.NodesLost(tuple(losses), "n1", self.now_ms))

    def cordon(self, node: str, state: str = "cordoned") -> NodeResult:
        return self.apply(commands.SetNodeState(node, state, self.now_ms))

    def overcommit(self, pool: str = "default", cpu: int | None = None, memory: int | None = None) -> PoolResult:
        return self.apply(commands.SetPool(pool, cpu, memory, self.now_ms))

    def plan(self, *placements: commands.Placement) -> PlanResult:
        return self.apply(commands.Plan(placements, "n1", "test", self.now_ms))

    def schedule(self, **options: Any) -> PlanResult:
        return self.plan(*make_plan(self.state, self.now_ms, **options).placements)

    def at(self, allocation: str, node: str, **changes: Any) -> commands.Placement:
        """Return a placement with valid defaults for the fields that are not given."""
        name = allocation.rpartition(".")[0]
        shown = self.state.allocation(allocation)
        entry = self.state.registration(node)
        values: dict[str, Any] = {
            "allocation": allocation,
            "attempt": (shown.attempt if shown else 0) + 1,
            "job_version": self.state.job_version(name),
            "node": node,
            "node_generation": entry.generation if entry else 1,
        }
        return commands.Placement(**(values | changes))

    def report(
        self,
        allocation: str,
        state: str,
        end: Exit | None = None,
        *,
        node: str | None = None,
        epoch: int | None = None,
        sequence: int | None = None,
        incarnation: str = "i1",
        ready: bool = True,
        address: str = "",
        containers: tuple[ContainerStatus, ...] = (),
    ) -> StatusResult:
        self._sequence += 1
        shown = self.state.allocation(allocation)
        status = commands.AllocationStatus(
            allocation,
            shown.epoch if epoch is None else epoch,
            self._sequence if sequence is None else sequence,
            state,
            4242,
            f"/skerry/{allocation}",
            end,
            ready=ready,
            address=address,
            containers=containers,
        )
        return self.apply(commands.ReportStatus(node or shown.node, incarnation, (status,), self.now_ms))

    def runs(self, allocation: str) -> StatusResult:
        return self.report(allocation, "running")

    def crashes(self, allocation: str, failures: int = 1) -> StatusResult:
        """Report that the only container has failed so often, and that its node will restart it."""
        container = ContainerStatus("main", "waiting", False, 0, failures - 1, failures, failures, BAD)
        return self.report(allocation, "running", ready=False, containers=(container,))

    def ends(self, allocation: str, end: Exit = OK) -> StatusResult:
        return self.report(allocation, "exited", end)

    def formatted(self, allocation: str) -> Allocation:
        found = self.state.allocation(allocation)
        assert found is not None
        return found

    def state_of(self, allocation: str) -> str:
        return str(self.formatted(allocation).state)

    def free(self, node: str) -> tuple[int, int, int]:
        found = node_detail(self.state, node)
        assert found is not None
        return tuple(found.capacity[key] - found.allocated[key] for key in ("cpu_millicores", "memory_bytes", "pids"))  # type: ignore[return-value]


def fits_on(state: FSM, job: str, slot: int, without: Collection[int], count: int = 1) -> bool:
    """Return whether a node has CPU, ports and GPUs for more allocations of a job once these attempts are gone."""
    store, wanted = state.store, state.store.jobs.by_id[job]
    offered = store.nodes.entries[slot].capacity.cpu_millicores * store.pools.overcommit("default").cpu_percent // 100
    free = offered - store.nodes.used(slot).cpu_millicores
    free += sum(store.attempts.need(row).cpu_millicores for row in without)
    devices = np.array(store.nodes.gpus.free_of(slot))
    for row in without:
        if (held := store.attempts.gpus.get(row)) is not None:
            devices[list(held.devices)] += held.thousandths
    holders = [store.nodes.port_holders.get(port, {}).get(slot) for port in wanted.ports]
    is_open = all(row is None or row in without for row in holders) and not (wanted.ports and count > 1)
    has_gpus = gpus.fit_count(devices, wanted.spec.gpu_thousandths, count) == count
    return is_open and free >= count * wanted.need.cpu_millicores and has_gpus

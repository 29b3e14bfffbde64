"""Apply ``slow-disk``, ``hung-disk`` and ``failing-disk`` to the members of experiments, and collect their proof."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Final

from agents.errors import FaultFailed
from agents.faults.experiments import Experiments
from agents.faults.protocol import DiskProof, FaultReport, LeasedFault, ProcessFault
from agents.faults.syncs.calls import find_synchronous_file
from agents.faults.syncs.client import SyncGate
from agents.faults.syncs.protocol import HeldSync, Response, Rule
from agents.faults.table import FaultTable, processes_in
from agents.prestart.hooks import POD, Launch, NodeFault
from agents.sandboxer import events
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.protocol import split_name
from agents.sandboxer.spec import OCI, PROCESS
from scheduler.model.agent_protocol import Key

NOT_INTERCEPTED: Final = "was started without the filter for its syncs, which only the process and oci drivers support"
_FAILED: Final = "failed with EIO (the data stayed cached, so trusting a retried sync is not tested)"


class SyncFaults:
    """The node's faults on syncs. It is also the prestart hook that gives containers the filter."""

    def __init__(self, table: FaultTable, experiments: Experiments, gate: SyncGate) -> None:
        self._table = table
        self._experiments = experiments
        self._gate = gate
        self._lock = asyncio.Lock()
        """Keeps a renewal from overtaking a heal."""
        self._prepared: set[str] = set()

    async def prestart(self, launch: Launch) -> None:
        """Intercept the container's syncs if its experiment needs that. Raises NodeFault."""
        is_supported = launch.driver in (PROCESS, OCI) and launch.container is not POD
        if is_supported and self._is_selected(launch.assignment.allocation):
            allocation = split_name(launch.assignment.allocation)[0]
            self._prepared.add(allocation)
            try:
                launch.spec["sync_gate"] = await self._gate.prepare(allocation)
            except OSError as error:
                raise NodeFault(f"cannot intercept its syncs: {error!r}") from None

    async def collect(self, live: frozenset[Key]) -> None:
        """Watch the gate until its experiments have ended, and then let it exit."""
        self._prepared = set(filter(self._is_selected, {*self._prepared, *(allocation for allocation, _ in live)}))
        if self._prepared:
            with contextlib.suppress(OSError):
                await self._gate.adopt()
        else:
            self._gate.close()

    async def unreachable(self, namespace: str) -> dict[str, str]:
        """Return why no fault can reach the syncs of some of an experiment's running targets. Raises FaultFailed."""
        names = [record.allocation for record in await self._running() if self._is_selected(record.allocation)]
        with _using_gate():
            intercepted = await self._gate.containers()
        escaped = (name for name in names if name.startswith(f"{namespace}/") and name not in intercepted)
        return {split_name(name)[0]: NOT_INTERCEPTED for name in escaped}

    async def put(self, fault_id: str, leased: LeasedFault) -> FaultReport:
        """Inject or renew a fault, in the table and in the gate. Raises SkerryError."""
        fault = leased.processes
        assert fault is not None, "it is a fault on syncs"
        for allocation in fault.allocations:
            if not self._is_selected(allocation):
                raise FaultFailed(
                    f"the syncs of {allocation} are not intercepted, which must be arranged before it starts",
                    hint="put the job into the [system] of a scenario that has this fault",
                )
        rule = Rule(
            ttl_ms=leased.ttl_ms,
            allocations=fault.allocations,
            latency_ms=fault.effect.sync_latency_ms,
            hangs=fault.effect.disk_hung,
            fails=fault.action.fail_write,
            holds_from=fault.holds_from_sync,
        )
        running = await self._running()  # first, so that the gate has heard of each of them
        async with self._lock:
            await self._table.put(fault_id, leased)
            with _using_gate():
                response = await self._gate.put(fault_id, rule)
        bypasses = {} if rule.holds_from else await asyncio.to_thread(_find_bypasses, fault, running, response)
        return _report(fault, response, bypasses, lapsed=leased.is_renewal and not response.was_in_place)

    async def remove(self, fault_id: str, fault: ProcessFault, *, by_hand: bool) -> FaultReport:
        """Heal a fault, and return its final report. Raises SkerryError."""
        async with self._lock:
            await self._table.remove(fault_id, by_hand=by_hand)
            response = await self.forget(fault_id)
        return _report(fault, response, {}, lapsed=not response.was_in_place)

    async def held_sync(self, fault_id: str) -> HeldSync | None:
        """Return the sync that has reached a fault's `holds_from_sync`, if any. Raises FaultFailed."""
        with _using_gate():
            return await self._gate.held_sync(fault_id)

    async def forget(self, fault_id: str) -> Response:
        """Remove a fault from the gate only. Raises FaultFailed."""
        with _using_gate():
            return await self._gate.remove(fault_id)

    def _is_selected(self, name: str) -> bool:
        experiment, job = self._experiments.of(name), split_name(name)[0].rpartition(".")[0]
        return experiment is not None and any(fnmatchcase(job, pattern) for pattern in experiment.sync_jobs)

    async def _running(self) -> list[WorkloadRecord]:
        records = await self._table.sandboxer().list()
        return [record for record in records if record.state == events.RUNNING and not record.is_pod]


@contextlib.contextmanager
def _using_gate() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise FaultFailed(f"the sync gate does not respond: {error!r}", hint="repeat the run") from None


def _find_bypasses(fault: ProcessFault, running: list[WorkloadRecord], response: Response) -> dict[str, str]:
    """Return how targets can write around a fault in ways that the gate does not see."""
    bypasses = {}
    for record in running:
        allocation = split_name(record.allocation)[0]
        if allocation not in fault.allocations:
            continue
        if record.allocation not in response.containers:
            bypasses[allocation] = "has a container that is not connected to the sync gate"
        elif how := find_synchronous_file(processes_in(record.cgroup)):
            bypasses[allocation] = how
    return bypasses


def _report(fault: ProcessFault, response: Response, bypasses: dict[str, str], *, lapsed: bool) -> FaultReport:
    outcome = _FAILED if fault.action.fail_write else "blocked" if fault.effect.disk_hung else "delayed"
    texts = {name: f"{count} {'sync' if count == 1 else 'syncs'} {outcome}" for name, count in response.calls.items()}
    problems = {
        name: f"writes can bypass the fault, because it {how}" for name, how in (response.bypasses | bypasses).items()
    }
    disks = {name: DiskProof(texts.get(name, ""), problems.get(name, "")) for name in texts | problems}
    return FaultReport(processes=response.calls, lapsed=lapsed, disks=disks)

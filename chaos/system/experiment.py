"""The part of a scenario run that concerns its ``[system]``: deployment, clients, final read and evidence."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from msgspec.structs import asdict

from chaos.backends.protocols import Backend, LiveBackend
from chaos.errors import FaultUnsupported, SelectorUnresolved
from chaos.faults.members import MemberWatcher
from chaos.faults.parameters import parse_seconds
from chaos.history.check import check_history
from chaos.history.formats import write_histories
from chaos.history.jepsen import Verdict
from chaos.scenario.results import OUTPUT_DIRECTORY
from chaos.scenario.schema import Scenario
from chaos.system.clients import ClientPool
from chaos.system.deployment import Deployment, OutputLine
from chaos.system.schema import System

PROCESSES_MAX: Final = 128


class SystemExperiment:
    """Deploy a system, observe it while the scenario's faults happen, and remove it.

    Args:
        scenario: A scenario whose selectors name the run's namespace.
        run: The run's ID, which is also that namespace.

    Attributes:
        unknowns: Reasons why the experiment is inconclusive.
        notes: Remarks that do not change the verdict.

    Raises:
        FaultUnsupported: The backend cannot reach workloads.
        ScenarioInvalid: A file of the system is unreadable or invalid.
    """

    def __init__(
        self, scenario: Scenario, system: System, backend: Backend, run: str, say: Callable[[str], None]
    ) -> None:
        if backend.workloads is None or not isinstance(backend, LiveBackend):
            raise FaultUnsupported(
                f"[system] needs access to workloads, but {backend.workloads_unavailable}",
                hint="run the cluster as root, or under Docker Compose",
            )
        bundle = system.bundle(scenario.params, run)
        self._system = system
        self._clients = scenario.clients
        self._tracer = backend.tracer
        self._run = run
        self._say = say
        self._deployment = Deployment(system, bundle, backend.api, backend.workloads, run)
        self._per_rng = Random(f"per:{scenario.seed}")  # noqa: S311
        self._pool = None
        if scenario.clients is not None:
            rng = Random(f"clients:{scenario.seed}")  # noqa: S311
            self._pool = ClientPool(scenario.clients, backend.workloads, backend.tracer, run, rng)
        self._allocations: list[str] = []
        self._output: list[OutputLine] = []
        self.members = MemberWatcher(backend.workloads, self._deployment.jobs, system.roles, backend.tracer, run)
        self.unknowns: list[str] = []
        self.notes = list(bundle.warnings)

    async def start(self) -> bool:
        """Deploy the system, and choose the clients' allocations. Return whether the experiment can begin."""
        self._say(f"deploying {', '.join(self._deployment.jobs)}")
        if error := await self._deployment.create():
            self.unknowns.append(f"the system could not be deployed: {error}")
            return False
        if not await self._becomes_ready("of its deployment"):
            return False
        if self._clients is not None:
            try:
                await self.members.wait_for([self._clients.per])
                self._allocations = [member.id for member in self.members.select(self._clients.per, self._per_rng)]
            except SelectorUnresolved as unresolved:
                self.unknowns.append(f"clients.per could not be resolved: {unresolved}")
                return False
            if 2 * self._clients.concurrency * len(self._allocations) > PROCESSES_MAX:
                self.unknowns.append(f"clients.per and concurrency ask for more than {PROCESSES_MAX} processes")
                return False
        self._say(f"the system is ready; clients run in {len(self._allocations)} allocations")
        return True

    async def _becomes_ready(self, since: str) -> bool:
        if reason := await self._deployment.wait_until_ready(self._say):
            self.unknowns.append(f"the system was not ready within {self._system.timeout} {since}: {reason}")
        return not reason

    async def run(self, stop: asyncio.Event, healed: asyncio.Event) -> None:
        """Run the clients until `stop` is set. Once `healed` is set too, wait for recovery and read the final state."""
        recovered = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.members.run(recovered))
            if self._pool is not None:
                tasks.create_task(self._pool.run(self._allocations, stop, recovered))
            await healed.wait()
            is_ready = await self._becomes_ready("after the faults")
            if is_ready and self._clients is not None:
                await asyncio.sleep(parse_seconds(self._clients.settle, "clients.settle"))
            recovered.set()
        if self._pool is not None:
            # A system that is still recovering may lack data that it has not lost.
            if is_ready:
                self._say("reading the final state")
                await self._pool.read_final_state(self._allocations)
            self.unknowns += await self._pool.problems()

    async def collect_output(self) -> None:
        """Read the allocations' logs, and trace them."""
        if (output := await self._deployment.read_output()) is None:
            self.notes.append("the system's logs were not collected, because reading them took too long")
        self._output = output or []
        for line in self._output:
            self._tracer.emit("output", run=self._run, **asdict(line))

    async def remove(self) -> None:
        """Remove the system from the cluster."""
        self._say("removing the system")
        if not await self._deployment.remove():
            self.unknowns.append(f"the system was not removed; see `skerry job ls --namespace {self._run}`")
            self._say(self.unknowns[-1])  # an interrupted run prints no verdict

    def check(self) -> Verdict | None:
        """Check the history, if clients ran. This can take seconds of CPU."""
        if self._clients is None or self._pool is None or not self._pool.history:
            return None
        return check_history(self._pool.history, self._clients.model)

    def export(self, directory: Path) -> None:
        """Write the history and the logs into the run's directory."""
        write_histories(self._pool.history if self._pool else [], directory)
        (directory / OUTPUT_DIRECTORY).mkdir(exist_ok=True)
        texts: dict[str, list[str]] = {}
        for line in self._output:
            texts.setdefault(line.allocation.rpartition("/")[2], []).append(f"{line.text}\n")
        for name, lines in texts.items():
            (directory / OUTPUT_DIRECTORY / f"{name}.log").write_text("".join(lines), encoding="utf-8")

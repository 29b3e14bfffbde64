"""An experiment by hand: the faults that the user injects, the background load, and their export as a scenario."""

from __future__ import annotations

import asyncio
import json
import math
import secrets
import time
from collections import deque
from collections.abc import Sequence
from random import Random
from typing import Any

import structlog
from msgspec import Struct

from chaos.backends.protocols import Backend, failed_starts
from chaos.cluster_status import StatusReader, until
from chaos.errors import ChaosError, FaultUnsupported
from chaos.faults.engine import Engine
from chaos.faults.parameters import DURATION_S_MAX, PARAMETERS, Value, parse_seconds
from chaos.faults.registry import FAULTS
from chaos.faults.steps import ScheduledFault, Step, check_fault
from chaos.scenario.load import LoadGenerator
from chaos.scenario.purge import purge_jobs
from chaos.scenario.schema import STEPS_MAX, Load
from chaos.trace.clients.writes import percentile
from cluster.errors import SkerryError
from cluster.faults.effects import LinkEffect, NodeAction, NodeEffect
from skerry.errors import DashboardConflict

RATE_DEFAULT = 20
SAMPLES_KEPT = 120
CLEANUP_S = 60.0
"""How long a stopped load tries to stop its jobs, which needs a quorum."""
CLOSE_S = 3.0
LEAD_S, IDLE_S_MAX, TAIL_S = 2.0, 5.0, 5.0
"""In a saved scenario: the time before the first fault, the longest gap between faults, and the time at the end."""

log = structlog.get_logger()


class FaultForm(Struct, frozen=True, kw_only=True):
    """What the form for a kind of `Fault` needs. `supported` says whether the dashboard can inject it."""

    name: str
    group: str
    description: str
    example: dict[str, Value | tuple[str, ...]]
    parameters: tuple[str, ...]
    required: tuple[str, ...]
    directional: bool
    supported: bool


class FaultForms(Struct, frozen=True):
    """The kinds of faults, the description of each parameter, and the parameters that take a selector."""

    faults: list[FaultForm]
    parameters: dict[str, str]
    selector_parameters: list[str]


def fault_forms() -> FaultForms:
    """Describe the registry's faults, except those that run a command or apply a file."""
    faults = [
        FaultForm(
            name=fault.name,
            group=fault.group,
            description=fault.description,
            example=fault.example,
            parameters=fault.parameters,
            required=fault.required,
            directional=fault.directional,
            supported="proxy" in (fault.backends or fault.workload_backends) and not fault.effect().powered_off,
        )
        for fault in FAULTS.values()
        if fault.group != "admin"
    ]
    descriptions = {name: parameter.description for name, parameter in PARAMETERS.items()}
    return FaultForms(faults, descriptions, [name for name, parameter in PARAMETERS.items() if parameter.parse is None])


class Injected(Struct):
    """A fault injected by hand. Times are Unix seconds, and `end_s` is None while the fault is active."""

    id: str
    step: Step
    description: str
    start_s: float
    end_s: float | None = None
    notes: tuple[str, ...] = ()
    """What the fault did not reach."""
    targets: tuple[str, ...] = ()
    """The replicas, nodes and allocations that its selectors chose."""
    effect: LinkEffect | NodeEffect = NodeEffect()
    action: NodeAction = NodeAction()
    is_healed: bool = False
    """Whether it has ended, and the allocations that it took down have started again."""
    backend_id: str = ""
    """The fault's ID at the agents, as ``RUN-ID``. The ID of a part or repetition has a further suffix."""


class ManualFaults:
    """Inject and heal faults through the engine, and remember them.

    Attributes:
        history: The faults in the order of their injection.
    """

    def __init__(self, backend: Backend, status: StatusReader) -> None:
        self.history: list[Injected] = []
        self._run = f"ui{secrets.token_hex(3)}"
        self._engine = Engine(backend, status, Random(), self._run)  # noqa: S311
        self._workloads = backend.workloads
        self._timers: dict[str, asyncio.Task[None]] = {}
        self._lock = asyncio.Lock()
        self._count = 0

    @property
    def active(self) -> list[Injected]:
        """The faults that have not been healed."""
        return [fault for fault in self.history if fault.end_s is None]

    async def inject(self, step: Step) -> Injected:
        """Inject a fault. It ends after the step's ``for``, or else after an hour.

        Raises:
            SkerryError: The step is invalid or unsupported, a selector has no match, or the backend failed.
        """
        if step.is_admin:
            hint = "use `skerry chaos inject`, or a scenario"
            raise FaultUnsupported(f"the dashboard does not inject the fault {step.fault}", hint=hint)
        check_fault(step, "the form")
        duration_s = parse_seconds(step.for_, "for") if step.for_ else DURATION_S_MAX
        async with self._lock:
            if len(self.history) >= STEPS_MAX:
                raise DashboardConflict(f"the list has {STEPS_MAX} faults", hint="heal them and clear the list")
            self._count += 1
            id, start_s = f"f{self._count}", time.time()
            try:
                description = await self._engine.inject(ScheduledFault(id, step, 0.0, duration_s))
            except BaseException:
                await self._engine.heal(id)  # it may have taken effect in part
                raise
            resolved = self._engine.resolved(id)
            fault = Injected(
                id,
                step,
                description,
                start_s,
                notes=tuple(self._engine.proofs[id].notes),
                targets=tuple(member for group in resolved.groups for member in group),
                effect=resolved.effect or resolved.definition.effect(),
                action=resolved.definition.action(),
                backend_id=f"{self._run}-{id}",
            )
            self.history.append(fault)
            self._timers[id] = asyncio.create_task(self._expire(id, duration_s))
            return fault

    async def _expire(self, id: str, duration_s: float) -> None:
        await asyncio.sleep(duration_s)
        del self._timers[id]
        try:
            await self.confirm(await self.end(id))
        except (SkerryError, OSError) as error:
            log.warning("a fault could not be healed", fault=id, error=str(error))

    async def confirm(self, faults: Sequence[Injected]) -> None:
        """Wait for the allocations that these ended faults took down. Raise ChaosError if one does not start."""
        await asyncio.gather(*map(self._confirm, faults))

    async def _confirm(self, fault: Injected) -> None:
        proof = self._engine.proofs[fault.id]
        await proof.confirm_starts(self._workloads)
        fault.notes = tuple(filter(None, (*proof.notes, proof.problem)))
        fault.is_healed = not proof.down
        if failed_starts(proof.down):
            raise ChaosError(proof.problem, hint="see the job's page")

    async def end(self, id: str | None = None) -> list[Injected]:
        """End one fault or all, and return them. One that cannot be ended stays active; its error is raised last."""
        failure: Exception | None = None
        async with self._lock:
            faults = [fault for fault in self.active if id in (None, fault.id)]
            for fault in faults:
                try:
                    await self._engine.heal(fault.id)
                except (SkerryError, OSError) as error:
                    failure = error
                    continue
                fault.end_s = time.time()
                if timer := self._timers.pop(fault.id, None):
                    timer.cancel()
        if failure is not None:
            raise failure
        return faults

    def clear(self) -> None:
        """Forget the healed faults."""
        self.history = self.active


def scenario_text(faults: Sequence[Injected], *, now_s: float, replicas: int, agents: int, rate: int) -> str:
    """Return a scenario file that repeats these faults. Long periods without a fault are shortened."""
    steps: list[str] = []
    origin_s, busy_until_s = (faults[0].start_s if faults else now_s) - LEAD_S, 0.0
    for fault in faults:
        origin_s += max(0.0, fault.start_s - origin_s - busy_until_s - IDLE_S_MAX)
        start_s = round(fault.start_s - origin_s, 1)
        length_s = max(0.1, round((fault.end_s or now_s) - fault.start_s, 1))
        busy_until_s = max(busy_until_s, start_s + length_s)
        fields = {"t": f"{start_s:g}s", "fault": fault.step.fault, **fault.step.parameters, "for": f"{length_s:g}s"}
        steps += ["[[at]]", *(f"{key} = {json.dumps(value)}" for key, value in fields.items()), ""]
    return "\n".join(
        [
            'lesson = "Recorded in the dashboard."',
            f'duration = "{math.ceil(busy_until_s + TAIL_S)}s"\n',
            f"[cluster]\nreplicas = {replicas}\nagents = {agents}\n",
            f'[load]\nrate = "{rate}/s"\n',
            *steps,
            '[expect]\neventually = { leader = "10s", state-hash-equal = "15s" }\n',
        ]
    )


class LoadSample(Struct, frozen=True):
    """The writes per second until the Unix time `time_s`. Without an acknowledged write, there is no latency."""

    time_s: float
    ok: int
    failed: int
    p50_ms: float | None
    p99_ms: float | None


class LoadStatus(Struct, frozen=True):
    """The load's rate in writes per second, and its latest samples."""

    running: bool
    rate: int
    samples: list[LoadSample]


class BackgroundLoad:
    """Run the scenarios' load generator for up to an hour, and summarise its writes for each second.

    It is the generator's `Emitter`: the charts show exactly the operations that reach the trace.
    """

    def __init__(self, backend: Backend) -> None:
        self.rate = RATE_DEFAULT
        self._backend = backend
        self._samples: deque[LoadSample] = deque(maxlen=SAMPLES_KEPT)
        self._latencies_ms: list[float] = []
        self._failed = 0
        self._stop = asyncio.Event()
        self._stop.set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._run_id = ""
        self.started_s = self._stopped_s = 0.0

    @property
    def running(self) -> bool:
        """Whether writes are being sent."""
        return not self._stop.is_set()

    def describe(self) -> LoadStatus:
        """Return the rate and the latest samples."""
        return LoadStatus(running=self.running, rate=self.rate, samples=list(self._samples))

    def run_covering(self, faults: Sequence[Injected]) -> str:
        """Return the latest load's ID in the trace if all these faults began during it, and otherwise ""."""
        end_s = math.inf if self.running else self._stopped_s
        return self._run_id if all(self.started_s <= fault.start_s <= end_s for fault in faults) else ""

    def start(self, rate: int) -> None:
        """Start sending `rate` writes per second, spread over all replicas."""
        if self.running:
            raise DashboardConflict("the load is already running", hint="stop it first")
        self.rate, self._stop, self._latencies_ms, self._failed = rate, asyncio.Event(), [], 0
        self._run_id, self.started_s = f"skerry-load-{secrets.token_hex(3)}", time.time()
        task = asyncio.create_task(self._run(self._run_id, self._stop))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def stop(self) -> None:
        """Stop sending. The load's jobs are stopped and purged in the background."""
        if self.running:
            self._stopped_s = time.time()
            self._stop.set()

    async def close(self) -> None:
        """Stop, and wait briefly for the load's jobs to be stopped."""
        self.stop()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_S)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _run(self, run: str, stop: asyncio.Event) -> None:
        generator = LoadGenerator(Load(rate=f"{self.rate}/s"), self._backend.api, self, run, DURATION_S_MAX)
        sampling = asyncio.create_task(self._sample(stop))
        try:
            await generator.run(stop)
        finally:
            stop.set()
            sampling.cancel()
        await generator.resolve_unknown()
        await until(generator.stop_jobs, CLEANUP_S)
        await purge_jobs(self._backend.api, await generator.purgeable_jobs())

    def emit(self, kind: str, /, **fields: Any) -> object:
        """Trace an event of the generator, and count it if it ends a write."""
        if kind == "op" and fields["ph"] != "invoke" and not fields.get("retry"):
            if fields["ph"] == "ok":
                self._latencies_ms.append(fields["latency_ms"])
            else:
                self._failed += 1
        return self._backend.tracer.emit(kind, **fields)

    async def _sample(self, stop: asyncio.Event) -> None:
        clock = asyncio.get_running_loop().time
        for _ in range(int(DURATION_S_MAX)):
            start_s = clock()
            await asyncio.sleep(1.0)
            if stop.is_set():
                return
            self._samples.append(sample(self._latencies_ms, self._failed, clock() - start_s, time.time()))
            self._latencies_ms, self._failed = [], 0
        stop.set()


def sample(latencies_ms: Sequence[float], failed: int, elapsed_s: float, now_s: float) -> LoadSample:
    """Return rates per second and nearest-rank percentiles."""
    p50_ms, p99_ms = percentile(latencies_ms, 50), percentile(latencies_ms, 99)
    return LoadSample(
        time_s=now_s,
        ok=round(len(latencies_ms) / elapsed_s),
        failed=round(failed / elapsed_s),
        p50_ms=p50_ms and round(p50_ms, 1),
        p99_ms=p99_ms and round(p99_ms, 1),
    )

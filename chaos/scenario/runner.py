"""Run a scenario and decide its verdict.

A run waits for a healthy cluster, applies the load and the faults, heals, waits for recovery and checks the trace.
Faults are always healed, even if the run fails or is cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable, Mapping
from random import Random

from chaos.backends.leases import BY_HAND, EXPIRED
from chaos.backends.protocols import Backend
from chaos.checkers.runner import check_trace
from chaos.errors import FaultUnsupported, SelectorUnresolved
from chaos.faults.engine import Engine
from chaos.faults.proof import Proof, idle_cuts
from chaos.faults.selectors import Roles, needs_leader, resolve_groups
from chaos.scenario.cluster_status import StatusReader, until
from chaos.scenario.http_load import HttpLoadGenerator
from chaos.scenario.load import LoadGenerator
from chaos.scenario.metrics import client_recoveries, metrics, recovery, sides, sometimes
from chaos.scenario.recovery import Recovery
from chaos.scenario.results import NOT_HEALED, RunResult
from chaos.scenario.schema import MINIMUMS, ClusterSize, Scenario, fault_schedule, parse_seconds
from chaos.system.experiment import SystemExperiment
from chaos.system.schema import PROPERTIES
from chaos.trace.events import Trace
from chaos.trace.writes import LOAD_STARTED, LOAD_STOPPED, load_note
from skerry.base.errors import SkerryError

STEADY_TIMEOUT_S = 15.0
REGISTRATION_TIMEOUT_S = 5.0
"""How long agents may take to register, once the replicas are healthy."""
HEAL_TIMEOUT_S = 60.0
"""Longer than a supervisor waits for a process to shut down and start again."""
RECHECK_TIMEOUT_S = 10.0
"""Minimum time for an `eventually` condition to hold again after the load has stopped."""
CLEANUP_TIMEOUT_S = 30.0

Progress = Callable[[str], None]
Condition = Callable[[str], Awaitable[bool]]
"""Queries one replica to see whether an `eventually` expectation holds."""


def no_progress(_: str) -> None:
    """Discard a line of progress output."""


class Run:
    """One execution of a scenario.

    Args:
        scenario: A validated scenario.
        backend: The running cluster.
        id: Identifies the run in the trace.
        rng: Source of all random choices.
        say: Called with each line of progress output.

    Attributes:
        system: The deployment and clients of the scenario's ``[system]``, if it has one.
        failures: Expectations that did not hold.
        unknowns: Reasons why the run is inconclusive.
        notes: Remarks that do not change the verdict.
    """

    def __init__(self, scenario: Scenario, backend: Backend, id: str, rng: Random, say: Progress = no_progress) -> None:
        scenario.check_backend(backend.name)
        self.system: SystemExperiment | None = None
        if (system := scenario.system) is not None:
            scenario = scenario.in_namespace(id)
            self.system = SystemExperiment(scenario, system, backend, id, say)
        self._scenario = scenario
        self._say = say
        self._status = StatusReader(backend.api)
        members = self.system.members if self.system else None
        self._engine = Engine(backend, self._status, rng, id, members, keep_majority=scenario.keep_majority)
        self._duration_s = parse_seconds(scenario.duration, "duration")
        self._load = LoadGenerator(scenario.load, backend.api, backend.tracer, id, self._duration_s)
        self._http: HttpLoadGenerator | None = None
        if scenario.load.http is not None:
            if backend.gateway is None:
                raise FaultUnsupported(
                    "load.http needs a gateway, but this cluster has none",
                    hint="start `skerry dev` without --no-gateway, set SKERRY_GATEWAY_URL, or pass --temporary",
                )
            self._http = HttpLoadGenerator(scenario.load.http, backend.api, backend.gateway, backend.tracer, id)
        self.id = id
        self._side_rng = copy.copy(rng)  # so that declaring sides does not change which nodes the faults choose
        self._sides: dict[str, tuple[str, ...]] = {}
        self._held: list[str] = []
        self._recoveries: dict[str, asyncio.Task[float | None]] = {}
        """For each `eventually` condition, the seconds from the latest heal until it held, or None if it was late."""
        self.failures: list[str] = []
        self.unknowns: list[str] = []
        self.notes: list[str] = []

    @property
    def proofs(self) -> list[Proof]:
        """What each of the faults touched."""
        return list(self._engine.proofs.values())

    @property
    def injected(self) -> dict[str, str]:
        """The description of each fault that began, by its ID."""
        return {id: proof.description for id, proof in self._engine.proofs.items()}

    async def execute(self) -> None:
        """Execute the scenario. `evaluate_run` computes the verdict afterwards."""
        status = await until(self._status.steady, STEADY_TIMEOUT_S)
        if status is None:
            self.unknowns.append(
                f"the cluster was not healthy within {STEADY_TIMEOUT_S:g} s before the first fault; "
                "if an earlier run left faults behind, run `skerry chaos heal`"
            )
            return
        await until(self._large_enough, REGISTRATION_TIMEOUT_S)
        roles = await self._status.roles()
        if (size_error := _too_small(self._scenario.cluster, roles)) is not None:
            self.unknowns.append(size_error)
            return
        try:
            self._sides = _resolve_sides(self._scenario.load.sides, roles, self._side_rng)
        except SelectorUnresolved as error:
            self.unknowns.append(f"load.sides could not be resolved: {error}")
            return
        self._say(f"{self._scenario.name}: steady; {status['leader']} leads term {status['term']}")
        try:
            if self.system is not None and not await self.system.start():
                return
            try:
                await self._engine.check(fault_schedule(self._scenario))
            except SelectorUnresolved as error:
                self.unknowns.append(str(error))
                return
            if self._http is not None:
                self._say("starting the service for the HTTP load")
                if problem := await self._http.deploy():
                    self.unknowns.append(problem)
                    return
            stop, healed = asyncio.Event(), asyncio.Event()
            async with asyncio.TaskGroup() as tasks:
                if self.system is not None:
                    tasks.create_task(self.system.run(stop, healed))
                await self._run_load(stop)
                self._check_sides(roles.leader)
                healed.set()
                await self._settle()
        finally:
            await _uninterrupted(self._clean_up())

    def _check_sides(self, leader: str | None) -> None:
        """Make the run inconclusive if `leader`, by which the sides were chosen, was replaced before any fault."""
        at_fault = self._engine.first_leader
        if at_fault not in (None, leader) and any(map(needs_leader, self._scenario.load.sides.values())):
            self.unknowns.append(
                f"leadership moved from {leader} to {at_fault} before the first fault, "
                "so load.sides and the fault selected different replicas; repeat the run"
            )

    async def _run_load(self, stop: asyncio.Event) -> None:
        """Run the load and the faults. The `eventually` timers start at the last heal, while the load continues."""
        loop = asyncio.get_running_loop()
        end = loop.time() + self._duration_s
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._load.run(stop, self._sides))
                if self._http is not None:
                    tasks.create_task(self._http.run(stop))
                    tasks.create_task(self._http.crash_servers(fault_schedule(self._scenario), stop, self._say))
                if await self._faults():
                    if not self._recoveries:
                        self._time_recovery(is_faulty=False)
                    for name, recovery_s in self._recoveries.items():
                        tasks.create_task(self._expect_eventually(name, recovery_s))
                    await asyncio.sleep(max(0.0, end + self._engine.delay_s - loop.time()))
                stop.set()
        finally:
            self._time_recovery(is_faulty=True)
            await self._heal_shielded()

    def _time_recovery(self, is_faulty: bool) -> None:
        """Stop the `eventually` timers and, unless a fault is active, restart them."""
        for task in self._recoveries.values():
            task.cancel()
        conditions = {} if is_faulty else self._conditions(under_load=True)
        self._recoveries = {
            name: asyncio.create_task(self._time_until(name, each)) for name, each in conditions.items()
        }

    async def _time_until(self, name: str, condition: Condition) -> float | None:
        loop = asyncio.get_running_loop()
        healed_s, limit_s = loop.time(), parse_seconds(self._scenario.expect.eventually[name], name)
        return loop.time() - healed_s if await self._status.until_any(condition, limit_s) else None

    async def _faults(self) -> bool:
        """Inject and heal on schedule. Returns True after the last heal, or False as soon as a step fails."""
        # If a later fault may never begin, any heal can turn out to be the last one.
        may_omit = self._scenario.keep_majority or any(step.on for step in self._scenario.at)
        # The timers must not wait until the engine has seen killed allocations start.
        may_wait = any(step.workloads_only for step in self._scenario.at)
        try:
            on_change = self._time_recovery if may_omit or may_wait else lambda _: None
            await self._engine.run(fault_schedule(self._scenario), self._say, on_change)
        except SkerryError as error:
            self.unknowns.append(str(error))
            return False
        return True

    async def _heal_shielded(self) -> None:
        healing = asyncio.ensure_future(self._engine.heal_all())
        try:
            async with asyncio.timeout(HEAL_TIMEOUT_S):
                failed = await asyncio.shield(healing)
        except asyncio.CancelledError:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(healing, HEAL_TIMEOUT_S)
            raise
        except TimeoutError:
            failed = [f"healing took more than {HEAL_TIMEOUT_S:g} s"]
        self.failures += [f"{NOT_HEALED}: {each}" for each in failed]
        self.unknowns += self._engine.unproven
        self.notes += self._engine.notes

    def _conditions(self, *, under_load: bool) -> dict[str, Condition]:
        """The scenario's `eventually` conditions. Under load they cover the writes acknowledged up to this call."""
        status, load = self._status, self._load
        index = max((index for _, index in load.acknowledged), default=0) if under_load else None
        jobs = frozenset(load.accepted)
        conditions: dict[str, Condition] = {
            "leader": status.confirms_leader,
            "all-placed": lambda replica: status.placed(replica, jobs or frozenset(load.accepted)),
            "state-hash-equal": lambda replica: status.converged(replica, index),
        }
        return {name: conditions[name] for name in self._scenario.expect.eventually}

    async def _expect_eventually(self, name: str, recovery_s: Awaitable[float | None]) -> None:
        limit = self._scenario.expect.eventually[name]
        if name == "all-placed" and not self._load.has_allocations:
            self.unknowns.append("all-placed had nothing to check: load.replicas is 0")
        elif (elapsed_s := await recovery_s) is not None:
            self._held.append(name)
            self._say(f"{name} held {elapsed_s:.1f} s after the last heal")
        else:
            self.failures.append(f"{name} did not hold within {limit} after the last heal")

    async def _settle(self) -> None:
        """Resolve open requests, then check that the recovery lasted and covers the rest of the load."""
        if unknown := await self._load.resolve_unknown():
            self.unknowns.append(f"{unknown} requests of unknown outcome could not be resolved")
        if self._scenario.load.per_second and not self._load.acknowledged:
            self.unknowns.append("no write was acknowledged")
        for name, condition in self._conditions(under_load=False).items():
            limit_s = max(RECHECK_TIMEOUT_S, parse_seconds(self._scenario.expect.eventually[name], name))
            if name in self._held and not await self._status.until_any(condition, limit_s):
                self.failures.append(f"{name} held after the last heal, but not at the end of the run")
            elif name in self._held and name == "all-placed":
                await self._expect_started(limit_s)
        if self._http is not None:
            await self._http.check_restart_count(self._say)
            self.failures += self._http.failures

    async def _expect_started(self, limit_s: float) -> None:
        if jobs := await self._status.never_started(self._load.accepted, limit_s):
            self.unknowns.append(f"all-placed had nothing to check: {len(jobs)} job(s) never started a process")

    async def _clean_up(self) -> None:
        """Remove the system, stop the load's jobs, and wait for their allocations to exit."""
        if self.system is not None:
            try:
                await self.system.collect_output()
            finally:
                await self.system.remove()
            self.unknowns += self.system.unknowns
            self.notes += self.system.notes

        async def stopped() -> bool:
            if self._http is not None and not await self._http.remove():
                return False
            jobs = self._load.accepted | ({self._http.job} if self._http else set())
            return await self._load.stop_jobs() and await self._status.exited(jobs)

        if not await until(stopped, CLEANUP_TIMEOUT_S + self._load.grace_s):
            self.unknowns.append(f"some jobs named {self.id}-* did not stop; see `skerry job ls`")
            self._say(self.unknowns[-1])  # an interrupted run prints no verdict

    async def _large_enough(self) -> bool:
        return _too_small(self._scenario.cluster, await self._status.roles()) is None


async def _uninterrupted(cleanup: Awaitable[None]) -> None:
    """Finish a cleanup, which has its own deadline, even if Ctrl-C arrives in the middle of it."""
    task = asyncio.ensure_future(cleanup)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await task
        raise


def _too_small(required: ClusterSize, roles: Roles) -> str | None:
    """Return a message if the cluster is too small for the scenario, otherwise None."""
    if len(roles.replicas) >= required.replicas and len(roles.agents) >= required.agents:
        return None
    return (
        f"the scenario needs {required.replicas} replicas and {required.agents} agents (see its [cluster] table), "
        f"but this cluster has {len(roles.replicas)} and {len(roles.agents)}; "
        "pass --temporary to run it on a new cluster of that size, or --backend sim"
    )


def _resolve_sides(selectors: Mapping[str, str], roles: Roles, rng: Random) -> dict[str, tuple[str, ...]]:
    """Return each side's replicas. Agents are ignored, so a side can repeat the selector of a partition's group."""
    found = {}
    for side, nodes in zip(selectors, resolve_groups(list(selectors.values()), roles, rng), strict=True):
        found[side] = tuple(node for node in nodes if node in roles.replicas)
        if not found[side]:
            raise SelectorUnresolved(f"the side {side} has no replica")
    return found


def _check_budgets(
    budget: Mapping[str, int], measured: Mapping[str, int | None], recoveries: Mapping[str, Recovery | None]
) -> tuple[list[str], list[str]]:
    """Return the budgets that were missed, and the budgets that could not be checked."""
    failed, inconclusive = [], []
    for name, limit in budget.items():
        value, recovered = measured.get(name), recoveries.get(name)
        if recovered is not None and recovered.missing:
            text = f"{name}: {recovered.observed_ms} ms after the last heal, {' and '.join(recovered.missing)}"
            if recovered.observed_ms > limit:
                failed.append(f"{text}; its budget is {limit}")
            else:
                inconclusive.append(f"{text}; the scenario ended before the budget of {limit} did")
        elif value is None:
            inconclusive.append(f"{name} has a budget, but the run produced nothing to measure")
        elif name.partition(".")[0] in MINIMUMS:
            failed += [f"{name} is {value}, under its minimum of {limit}"] if value < limit else []
        elif value > limit:
            failed.append(f"{name} is {value}, over its budget of {limit}")
    return failed, inconclusive


def ended_early(trace: Trace, run: str) -> list[str]:
    """Describe the faults of a run that were not healed by the run itself, and so did not last as planned."""
    causes = {EXPIRED: "its lease expired because the harness stalled", BY_HAND: "another client healed it"}
    return [
        f"the {heal.text('kind')} of {heal.text('target')} ended early: {causes[heal.text('by')]}"
        for heal in trace.kind("heal")
        if heal.text("id").startswith(f"{run}-") and heal.text("by") in causes
    ]


def _expectation_of(failure: str) -> str:
    """Return the name of the expectation, with which every failure begins."""
    return NOT_HEALED if failure.startswith(NOT_HEALED) else failure.split()[0].removesuffix(":")


def _conditions(scenario: Scenario, history_property: str | None) -> tuple[str, ...]:
    """Describe what `evaluate_run` requires for a pass."""
    expect, http = scenario.expect, scenario.load.http
    conditions = [f"the clients' history satisfies {history_property}"] if history_property else []
    if expect.check is not None:
        conditions.append("the check command succeeds")
    if http is not None and http.crash:
        conditions.append("a server that exits during a fault serves again before the heal, and counts one restart")
    conditions.append("none of Skerry's invariants is violated")
    for name, limit in expect.budget.items():
        conditions.append(f"{name} is at {'least' if name.partition('.')[0] in MINIMUMS else 'most'} {limit}")
    if expect.eventually:
        deadlines = ", ".join(f"{name} within {limit}" for name, limit in expect.eventually.items())
        conditions.append(f"after the last heal, {deadlines}")
    if expect.sometimes:
        conditions.append(f"the run covers {', '.join(expect.sometimes)}")
    return tuple(conditions)


def evaluate_run(scenario: Scenario, trace: Trace, run: Run, where: str) -> RunResult:
    """Compute the result of a finished run. `where` is the location of its trace."""
    checked = check_trace(trace)
    measured = metrics(trace, run.id)
    reached = sometimes(trace, run.id)
    expect = scenario.expect
    failed = [*run.failures, *(f"{finding.name}: {finding.detail}" for finding in checked.violated)]
    idle, idle_by_design = idle_cuts(trace, run.proofs)
    inconclusive = [*run.unknowns, *ended_early(trace, run.id), *idle]
    # With clients, `linearizable` is about their register, and not about Skerry's own API.
    own_property = PROPERTIES[scenario.clients.model] if scenario.clients else None
    history = run.system.check() if run.system else None
    history_decides = expect.check is None or own_property in expect.always
    if history is not None and not history.ok and history_decides:
        if history.ok is None:
            inconclusive.append(f"{own_property} could not be decided: {history.summary}")
        else:
            failed.insert(0, f"{own_property}: {history.summary}")
    for finding in checked.invariants:
        if finding.name in expect.always and finding.name != own_property and finding.ok is None:
            inconclusive.append(f"{finding.name} could not be decided: {finding.detail}")
    recoveries = {"recovery_ms": recovery(trace, run.id), **client_recoveries(trace, run.id)}
    missed, unchecked = _check_budgets(expect.budget, measured, recoveries)
    if not scenario.load.per_second:  # without load, Skerry's own figures would only be a list of zeros
        measured = {
            name: value for name, value in measured.items() if name.startswith("client_") or name in expect.budget
        }
    failed += missed
    inconclusive += unchecked
    inconclusive += [f"the run never reached: {name}" for name in expect.sometimes if not reached.get(name)]
    verdict = "fail" if failed else "unknown" if inconclusive else "pass"
    started, ended = (load_note(trace, run.id, text) for text in (LOAD_STARTED, LOAD_STOPPED))
    return RunResult(
        scenario=scenario.name,
        verdict=verdict,
        reasons=(*failed, *inconclusive),
        invariants=checked.invariants,
        sometimes=reached,
        metrics=measured,
        trace=where,
        run=run.id,
        lesson=scenario.lesson,
        started_s=None if started is None else started.t,
        ended_s=None if ended is None else ended.t,
        sides=sides(trace, run.id),
        budget=expect.budget,
        params=scenario.params,
        settings=scenario.settings,
        breaks=scenario.breaks,
        history=history,
        failed=tuple(dict.fromkeys(map(_expectation_of, failed))),
        injected=run.injected,
        conditions=_conditions(scenario, own_property if history_decides else None),
        notes=tuple(dict.fromkeys([*run.notes, *idle_by_design])),
    )

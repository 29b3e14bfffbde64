"""Run a scenario, and gather the evidence for its verdict.

A run waits for a healthy cluster, applies the load and the faults, heals, waits for recovery and checks the trace.
Faults are always healed, even if the run fails or is cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from random import Random

from chaos.backends.protocols import Backend, LiveBackend, failed_starts
from chaos.cluster_status import StatusReader, until
from chaos.errors import FaultUnsupported, ResponseInvalid, SelectorUnresolved
from chaos.faults.engine import Engine
from chaos.faults.proof import Proof
from chaos.faults.selectors import Roles, job_selectors, needs_leader, resolve_groups
from chaos.params import shown_values
from chaos.progress import Detail, as_details
from chaos.redaction import is_hiding
from chaos.scenario.driven import DrivenTest
from chaos.scenario.driver_protocol import Driver
from chaos.scenario.forced_stop import killing_if_interrupted
from chaos.scenario.http_load import HttpLoadGenerator
from chaos.scenario.interruption import Interrupted, Interruption
from chaos.scenario.judging.early_end import ViolationWatch
from chaos.scenario.judging.evidence import CheckOutcome, FaultEvidence, RunEvidence, write_evidence
from chaos.scenario.judging.judgement import judge_run
from chaos.scenario.load import LoadGenerator
from chaos.scenario.purge import purge_jobs
from chaos.scenario.results import RunResult
from chaos.scenario.schema import ClusterSize, Expect, Scenario, fault_schedule, parse_seconds
from chaos.system.experiment import SystemExperiment, SystemScenario
from chaos.system.images import prefetch
from chaos.system.waiting import announcing_wait
from chaos.trace.events import Trace
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import (
    CHECK,
    EXERCISED,
    HEALED,
    INTERRUPTED,
    Claim,
    unreached_claims,
    why_cut_short,
)
from chaos.verdict.foreign_faults import active_fault
from chaos.verdict.stalls import Deadline, StallMeter, now_s
from cluster.errors import SkerryError
from cluster.trace_codes import NoteCode
from scheduler.jobspec.images import image_requests
from scheduler.jobspec.manifest import Bundle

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
        driver: A test that injects further faults, and whose end takes the place of the duration.
        bundles: Has the entries of ``scenario.bundles(id)``, if the system's files have been read already.

    Attributes:
        test: Serves the `driver`.
        system: The deployment and clients of the scenario's ``[system]``, if it has one.
        stalls: The stalls of the machine. The caller of a live run has them measured.
        load_s: When the load began and ended, on the event loop's clock.
        claims: The claims that are decided while the scenario runs.
        disturbance: Describes another client's fault that kept the run from starting.
        unknowns: Reasons why the harness could not carry out the scenario as written.
        unproven: Reasons why a fault proves nothing.
        notes: Remarks that do not change the verdict.
        is_interrupted: Whether an interruption ended the experiment. One during the clean-up does not count.
        ended_by: The claim whose violation ended the experiment early, or "".
    """

    def __init__(
        self,
        scenario: Scenario,
        backend: Backend,
        id: str,
        rng: Random,
        say: Progress = no_progress,
        driver: Driver | None = None,
        bundles: Mapping[str, Bundle] | None = None,
    ) -> None:
        scenario.check_backend(backend.name)
        self.stalls = StallMeter()
        self.load_s = (0.0, 0.0)
        self.system: SystemExperiment | None = None
        self._later_images = image_requests(scenario.load_with_updates.job_documents())
        if (system := scenario.system) is not None:
            scenario = scenario.in_namespace(id)
            parts = SystemScenario(
                {file: bundles[file] for file in ("", *scenario.applied_files)} if bundles else scenario.bundles(id),
                scenario.clients,
                scenario.at,
                scenario.duration,
                scenario.seed,
                scenario.suite,
                has_test=driver is not None,
            )
            self.system = SystemExperiment(parts, system, backend, id, say, self.stalls)
            applied_jobs = [job for file, bundle in parts.bundles.items() if file for job in bundle.jobs]
            self._later_images += image_requests(applied_jobs)
        self._scenario = scenario
        self._say = say
        self._api = backend.api
        self._backend_name = backend.name
        self._live = backend if isinstance(backend, LiveBackend) else None
        self._status = StatusReader(backend.api)
        self._duration_s = parse_seconds(scenario.duration, "duration")
        self._load = LoadGenerator(scenario.load, backend.api, backend.tracer, id, self._duration_s)
        self._engine = Engine(
            backend,
            self._status,
            rng,
            id,
            self.system.members if self.system else None,
            keep_majority=scenario.keep_majority,
            system=self.system.changes if self.system else self._load,
            triggers=self.system.triggers if self.system else None,
        )
        if self.system is not None and self.system.suite is not None:
            self.system.suite.runner.stop_faults = self._engine.stop_faults
        self.test: DrivenTest | None = None
        if driver is not None and self.system is not None:
            self.test = DrivenTest(driver, scenario, self.system, self._engine, backend, id, say)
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
        self._recoveries: dict[str, asyncio.Task[Claim]] = {}
        """For each `eventually` condition, the wait since the latest heal."""
        self._eventually: dict[str, Claim] = {}
        self.claims: list[Claim] = []
        self.disturbance = ""
        self.unproven: list[str] = []
        self.unknowns: list[str] = []
        self.notes: list[str] = []
        self.is_interrupted = False
        self.ended_by = ""
        self._violated = ""
        self._has_settled = False

    @property
    def proofs(self) -> list[Proof]:
        """What each of the faults touched."""
        return list(self._engine.proofs.values())

    @property
    def namespaces(self) -> set[str]:
        """The namespaces that the scenario uses or names."""
        selectors = [selector for step in self._scenario.at for selector in step.selectors]
        jobs = [selector.job for selector in job_selectors(selectors)]
        if self.system is None or self._scenario.load.per_second or self._scenario.load.reads_per_second:
            jobs += self._load.jobs
        if self._http is not None:
            jobs.append(self._http.job)
        return {self.id, *(job.partition("/")[0] for job in jobs)}

    async def execute(self, interruption: Interruption | None = None) -> None:
        """Execute the scenario until its end, a proven violation or an interruption. `evaluate_run` then judges it."""
        ending = Interruption()  # the caller's own would also end its later runs
        try:
            with (interruption or Interruption()).calling(ending.request):
                await self._note_invalid_response(self._execute(ending))
        except Interrupted:
            self.ended_by = self._violated
            if not self.ended_by:
                self.is_interrupted = True
                self.unknowns.insert(0, INTERRUPTED)
            why = why_cut_short(self.ended_by, is_interrupted=self.is_interrupted)
            decided = {claim.name for claim in self.claims}
            self.claims += [claim.cut_short(why) for name, claim in self._eventually.items() if name not in decided]
            self.claims += unreached_claims(self._scenario.expect.eventually, self.claims, why)

    def evidence(self, trace: Trace) -> RunEvidence:
        """Return what the finished run has observed."""
        scenario, system, expect = self._scenario, self.system, self._scenario.expect
        has_load_ended = self._has_settled and (system is None or system.has_load_ended)
        unchecked = CheckOutcome(Claim(CHECK, "safety", "undecided", "the run ended before its check"))
        return RunEvidence(
            run=self.id,
            scenario=scenario.name,
            lesson=scenario.lesson,
            backend=self._backend_name,
            seed=scenario.seed,
            params=shown_values(scenario.params),
            settings=scenario.settings,
            breaks=tuple(scenario.breaks),
            expect=Expect(always=expect.always, sometimes=expect.sometimes, budget=expect.budget, waive=expect.waive),
            has_load=bool(scenario.load.per_second),
            has_secrets=is_hiding(),
            interrupted=self.is_interrupted,
            ended_by=self.ended_by,
            is_load_cut_short=bool(self.is_interrupted or self.ended_by) and not has_load_ended,
            load_s=self.load_s,
            stalls=self.stalls.samples,
            claims=tuple(self.claims),
            unknowns=tuple(self.unknowns),
            notes=tuple(self.notes),
            faults=self._fault_evidence(trace),
            system=system.evidence() if system else None,
            differences=system.differences if system else (),
            test_commands=system.suite.coverage() if system and system.suite else {},
            syncs=system.triggers.syncs if system else {},
            test=self.test.claim(trace) if self.test else None,
            check=None if expect.check is None else unchecked,
        )

    def _fault_evidence(self, trace: Trace) -> FaultEvidence:
        system, proofs = self.system, self.proofs
        summary = "each fault that began took effect" + (
            ", and met client operations" if self._scenario.clients else ""
        )
        exercised = Claim(EXERCISED, "validity", "held", summary)
        return FaultEvidence(
            injected={id: proof.description for id, proof in self._engine.proofs.items()},
            unproven=tuple(self.unproven),
            unmet=tuple(system.unexercised(proofs) if system else ()),
            exercised=system.with_exercise(exercised, proofs, trace) if system and proofs else exercised,
            cuts=tuple(proof.cut for proof in proofs),
            full_disks=tuple(system.full_disks(proofs) if system else ()),
            unstarted=next(filter(None, (failed_starts(proof.down) for proof in proofs)), ""),
            lost_agent=system.lost_agent if system else "",
            foreign=self.disturbance,
        )

    async def _note_invalid_response(self, step: Awaitable[None]) -> None:
        """Await a step. A response that does not decode ends only that step, and makes the run inconclusive."""
        try:
            await step
        except* ResponseInvalid as group:
            error: Exception = group
            while isinstance(error, ExceptionGroup):  # each task group adds a level
                error = error.exceptions[0]
            if str(error) not in self.unknowns:
                self.unknowns.append(str(error))

    def _waiting_for(self, what: str) -> contextlib.AbstractContextManager[None]:
        """Announce a long wait. In virtual time, no wait is long."""
        return contextlib.nullcontext() if self._live is None else announcing_wait(self._say, what)

    async def _execute(self, interruption: Interruption) -> None:
        with interruption.cancelling(), self._waiting_for("a healthy cluster with all of its nodes"):
            roles = await self._wait_for_cluster()
        if roles is None:
            return
        try:
            with interruption.cancelling():
                await self._run_experiment(roles, interruption)
        except Interrupted:
            if self._live is not None:
                why = why_cut_short(self._violated, is_interrupted=True)
                self._live.tracer.emit("note", code=NoteCode.CUT_SHORT, text=why, run=self.id)
            raise
        finally:
            if self._live is not None:
                self._trace_stalls(self._live)
                self._live.tracer.emit(
                    "note", code=NoteCode.WATCH_ENDED, text="no longer watching for other faults", run=self.id
                )
            await _uninterrupted(self._clean_up(interruption))

    def _trace_stalls(self, live: LiveBackend) -> None:
        """Record the stalls by which the verdict excuses a miss, so that the story can tell them too."""
        if not self.load_s[0]:
            return
        period_ms, stalled_ms = self.stalls.series(self.load_s[0], now_s())
        if any(stalled_ms):
            live.tracer.emit(
                "note",
                code=NoteCode.STALLS_MEASURED,
                text=f"the machine stalled for {sum(stalled_ms)} ms in total",
                run=self.id,
                period_ms=period_ms,
                stalled_ms=stalled_ms,
            )

    async def _run_experiment(self, roles: Roles, ending: Interruption) -> None:
        if self._live is not None and self._live.workloads is not None:
            self.notes += await prefetch(self._live.workloads, self._later_images, self._say)
        if self.system is not None and not await self.system.start():
            return
        try:
            await self._engine.check(fault_schedule(self._scenario))
        except SelectorUnresolved as error:
            self.unknowns.append(str(error))
            return
        if self._http is not None:
            self._say(Detail("starting the service for the HTTP load"))
            with self._waiting_for("the service for the HTTP load"):
                problem = await self._http.deploy(self._live.workloads if self._live is not None else None)
            if problem:
                self.unknowns.append(problem)
                return
        stop, healed = asyncio.Event(), asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            if self.system is not None:
                observing = tasks.create_task(self.system.run(stop, healed, lambda: self.proofs))
                if self.test is None:  # later tests still need the system, and each gets its own verdict
                    watching = tasks.create_task(self._end_at_violation(self.system, stop, ending))
                    observing.add_done_callback(lambda _: watching.cancel())
            await self._run_load(stop)
            self._check_sides(roles.leader)
            healed.set()
            await self._settle()
            self._has_settled = True

    async def _end_at_violation(self, system: SystemExperiment, stop: asyncio.Event, ending: Interruption) -> None:
        schedule, waivers = fault_schedule(self._scenario), self._scenario.expect.waive
        self._violated = await ViolationWatch(system, self.id, schedule, self._engine.proofs, waivers, stop).wait()
        self._say(f"{self._violated} is violated, so the run ends early")
        ending.request()

    async def _wait_for_cluster(self) -> Roles | None:
        """Wait for a healthy cluster and resolve the sides. If the run cannot start, note why and return None."""
        status = await until(self._status.steady, STEADY_TIMEOUT_S)
        if status is None:
            self.unknowns.append(
                f"the cluster was not healthy within {STEADY_TIMEOUT_S:g} s before the first fault; "
                "if an earlier run left faults behind, run `skerry chaos heal`"
            )
            return None
        await until(self._large_enough, REGISTRATION_TIMEOUT_S)
        roles = await self._status.roles()
        if (size_error := _too_small(self._scenario.cluster, roles)) is not None:
            self.unknowns.append(size_error + (", or --backend sim" if "sim" in self._scenario.backends else ""))
            return None
        try:
            self._sides = _resolve_sides(self._scenario.load.sides, roles, self._side_rng)
        except SelectorUnresolved as error:
            self.unknowns.append(f"load.sides could not be resolved: {error}")
            return None
        if self._live is not None:
            self._live.tracer.emit(
                "note", code=NoteCode.WATCH_BEGAN, text="watching for the faults of other clients", run=self.id
            )
            self.disturbance = await active_fault(self._live)
            if self.disturbance:
                self.unknowns.append("the scenario was not started")
                return None
        self._say(Detail(f"{self._scenario.name}: steady; {status.leader} leads term {status.term}"))
        return roles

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
        began_s = loop.time()
        end = began_s if self.test else began_s + self._duration_s
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._load.run(stop, self._sides))
                if self._http is not None:
                    tasks.create_task(self._http.run(stop))
                    tasks.create_task(
                        self._http.crash_servers(fault_schedule(self._scenario), stop, as_details(self._say))
                    )
                if await self._faults():
                    # The engine may have started the timers already. See `_faults`.
                    if not self._recoveries:
                        self._time_recovery(is_faulty=False)
                    for name, waiting in self._recoveries.items():
                        tasks.create_task(self._expect_eventually(name, waiting))
                    with self._waiting_for(f"the end of the load, at {self._duration_s + self._engine.delay_s:.0f} s"):
                        await asyncio.sleep(max(0.0, end + self._engine.delay_s - loop.time()))
                stop.set()
        finally:
            self.load_s = began_s, now_s()
            self._time_recovery(is_faulty=True)
            await self._heal_shielded()

    def _time_recovery(self, is_faulty: bool) -> None:
        """Stop the `eventually` timers and, unless a fault is active, restart them."""
        for task in self._recoveries.values():
            task.cancel()
        conditions = {} if is_faulty else self._conditions(under_load=True)
        self._recoveries = {
            name: asyncio.create_task(self._time_until(name, condition)) for name, condition in conditions.items()
        }

    async def _time_until(self, name: str, condition: Condition) -> Claim:
        limit = self._scenario.expect.eventually[name]
        deadline = Deadline(parse_seconds(limit, name), self.stalls)
        if await deadline.wait_for(self._status.until_any(condition)):
            return deadline.claim(name, f"{name} held {deadline.elapsed_s:.1f} s after the last heal", is_met=True)
        return deadline.claim(name, f"{name} did not hold within {limit} after the last heal", is_met=False)

    async def _faults(self) -> bool:
        """Inject and heal on schedule. Returns True after the last heal, or False as soon as a step fails."""
        if self.test is not None:
            await self.test.run()
            return True
        # If a later fault may never begin, any heal can turn out to be the last one.
        may_omit = self._scenario.keep_majority or any(step.on for step in self._scenario.at)
        # The timers must not wait until the engine has seen killed allocations start.
        may_wait = any(step.workloads_only for step in self._scenario.at)
        schedule, say = fault_schedule(self._scenario), self._say
        # The summary lists the faults. Two lines for each, beside those about clients, would bury the verdict.
        if len(schedule) > 1 or self._scenario.clients is not None:
            say(f"running {self._duration_s:g} s of load, with {pluralise(len(schedule), 'fault step')}")
            say = as_details(say)
        try:
            on_change = self._time_recovery if may_omit or may_wait else lambda _: None
            await self._engine.run(schedule, say, on_change)
        except SkerryError as error:
            self.unknowns.append(str(error))
            return False
        return True

    async def _heal_shielded(self) -> None:
        """Heal every fault, even if the run is being cancelled, so that the cluster is not left broken."""
        healing = asyncio.ensure_future(self._engine.heal_all())
        failed = [f"healing took more than {HEAL_TIMEOUT_S:g} s"]
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HEAL_TIMEOUT_S):
                    failed = await asyncio.shield(healing)
        except asyncio.CancelledError:
            with contextlib.suppress(TimeoutError):
                failed = await asyncio.wait_for(healing, HEAL_TIMEOUT_S)
            raise
        finally:
            self._record_healing(failed)

    def _record_healing(self, failed: list[str]) -> None:
        if failed:
            self.claims.append(Claim(HEALED, "validity", "undecided", f"not healed: {failed[0]}", tuple(failed[1:])))
        self.unproven += self._engine.unproven
        self.notes += self._engine.notes

    def _conditions(self, *, under_load: bool) -> dict[str, Condition]:
        """The scenario's `eventually` conditions. Under load they cover the writes acknowledged up to this call."""
        status, load = self._status, self._load
        index = max((index for _, index in load.acknowledged), default=0) if under_load else None
        jobs = frozenset(load.accepted)
        conditions: dict[str, Condition] = {
            "leader": status.confirms_leader,
            "all-placed": lambda replica: status.placed(replica, jobs or frozenset(load.accepted)),
            "services-ready": lambda replica: status.are_ready(replica, load.ready_min),
            "state-hash-equal": lambda replica: status.converged(replica, index),
        }
        return {name: conditions[name] for name in self._scenario.expect.eventually}

    async def _expect_eventually(self, name: str, waiting: Awaitable[Claim]) -> None:
        if name == "all-placed" and not self._load.has_allocations:
            self._eventually[name] = _nothing_to_check(name, "load.replicas is 0")
            return
        with self._waiting_for(f"{name} to hold, for up to {self._scenario.expect.eventually[name]} after the heal"):
            self._eventually[name] = await waiting

    async def _settle(self) -> None:
        """Resolve open requests, then check that the recovery lasted and covers the rest of the load."""
        with self._waiting_for("the outcome of the requests that got no response"):
            unknown = await self._load.resolve_unknown()
        if unknown:
            self.unknowns.append(f"{unknown} requests of unknown outcome could not be resolved")
        if self._scenario.load.per_second and not self._load.acknowledged:
            self.unknowns.append("no write was acknowledged")
        for name, condition in self._conditions(under_load=False).items():
            if claim := self._eventually.get(name):
                self.claims.append(await self._recheck(claim, condition) if claim.status == "held" else claim)
        if self._http is not None:
            await self._http.check_restart_count(as_details(self._say))
            stall = self.stalls.describe_if_severe(self.load_s[0], now_s())
            self.claims += [claim.excused(stall) for claim in self._http.claims]

    async def _recheck(self, claim: Claim, condition: Condition) -> Claim:
        name = claim.name
        limit_s = max(RECHECK_TIMEOUT_S, parse_seconds(self._scenario.expect.eventually[name], name))
        deadline = Deadline(limit_s, self.stalls)
        with self._waiting_for(f"{name} to hold at the end of the run"):
            still_holds = await deadline.wait_for(self._status.until_any(condition))
        if not still_holds:
            return deadline.claim(name, f"{name} held after the last heal, but not at the end of the run", is_met=False)
        if name == "all-placed" and (jobs := await self._status.never_started(self._load.accepted, limit_s)):
            return _nothing_to_check(name, f"{len(jobs)} job(s) never started a process")
        if name == "services-ready" and not any(self._load.ready_min.values()):
            return _nothing_to_check(name, "the load has no service that must keep an allocation ready")
        return claim

    async def _clean_up(self, interruption: Interruption) -> None:
        """Remove the system, stop the load's jobs, wait for their allocations to exit, and purge all jobs."""
        workloads = self._live.workloads if self._live is not None else None
        if self.system is not None:
            try:
                await self._note_invalid_response(self.system.collect_output())
            finally:
                async with killing_if_interrupted(workloads, self.id, self.system.jobs, interruption):
                    await self.system.remove()
            self.unknowns += self.system.unknowns
            self.notes += self.system.notes
        async with killing_if_interrupted(workloads, self.id, self._load.jobs, interruption):
            with self._waiting_for("the run's jobs to stop"):
                await self._note_invalid_response(self._stop_load())
        with self._waiting_for("the run's jobs to be purged"):
            await self._note_invalid_response(self._purge())

    async def _stop_load(self) -> None:
        async def stopped() -> bool:
            if self._http is not None and not await self._http.remove():
                return False
            jobs = self._load.accepted | ({self._http.job} if self._http else set())
            return await self._load.stop_jobs() and await self._status.exited(jobs)

        if not await until(stopped, CLEANUP_TIMEOUT_S + self._load.grace_s):
            self.unknowns.append(f"some jobs named {self.id}-* did not stop; see `skerry job ls`")
            self._say(self.unknowns[-1])  # a run that crashes prints no verdict

    async def _purge(self) -> None:
        jobs = await self._load.purgeable_jobs()
        if self._http is not None:
            jobs.append(self._http.job)
        if self.system is not None:
            jobs += self.system.jobs
        if not await purge_jobs(self._api, jobs):
            self.notes.append("some of the run's jobs could not be purged, and stay listed until garbage collection")

    async def _large_enough(self) -> bool:
        return _too_small(self._scenario.cluster, await self._status.roles()) is None


def _nothing_to_check(name: str, why: str) -> Claim:
    return Claim(name, "liveness", "undecided", f"{name} had nothing to check: {why}")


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
        "pass --temporary to run it on a new cluster of that size"
    )


def _resolve_sides(selectors: Mapping[str, str], roles: Roles, rng: Random) -> dict[str, tuple[str, ...]]:
    """Return each side's replicas. Agents are ignored, so a side can repeat the selector of a partition's group."""
    found = {}
    for side, nodes in zip(selectors, resolve_groups(list(selectors.values()), roles, rng), strict=True):
        found[side] = tuple(node for node in nodes if node in roles.replicas)
        if not found[side]:
            raise SelectorUnresolved(f"the side {side} has no replica")
    return found


def evaluate_run(run: Run, trace: Trace, where: str, out: Path | None = None) -> RunResult:
    """Judge a finished run, whose trace is in `where`. Save its evidence in the run directory `out`."""
    evidence = run.evidence(trace)
    if out is not None:
        write_evidence(out, evidence)
    return judge_run(evidence, trace, run.system.history if run.system else [], where)

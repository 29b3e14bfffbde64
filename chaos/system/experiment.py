"""The part of a scenario run that concerns its ``[system]``: its phases, and the claims that they support.

1. Start: deploy, set up, wait until the system is ready, and warm up the clients. Only then does the run's clock start.
2. Load: the clients work while the faults happen.
3. Recovery: wait until the system is ready again, and each kind of operation works as well as before.
4. Convergence: with no more writes, run the model's ending, such as final reads until the members agree.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from chaos.backends.protocols import Backend, LiveBackend
from chaos.cluster_status import StatusReader
from chaos.errors import WORKLOADS_HINT, FaultUnsupported, ResponseInvalid, SelectorUnresolved
from chaos.faults.members import MemberWatcher
from chaos.faults.parameters import parse_seconds
from chaos.faults.proof import Proof
from chaos.faults.selectors import TEST_JOB, job_selectors
from chaos.faults.steps import Step
from chaos.history.formats import nemesis_ops, write_histories
from chaos.history.jepsen import Op
from chaos.progress import Detail
from chaos.redaction import hide, is_hiding
from chaos.system.assertions.collector import AssertionCollector
from chaos.system.capture import TrafficRecorder
from chaos.system.changes import Changes
from chaos.system.crashes import CrashCollector
from chaos.system.deployment import READY_POLL_S, Deployment, Incarnations
from chaos.system.disks import SystemDisks
from chaos.system.evidence import ClientEvidence, SystemEvidence
from chaos.system.exercise import Exercise
from chaos.system.generators import GENERATORS
from chaos.system.generators.base import Generator
from chaos.system.images import emulation_note
from chaos.system.log_limits import OutputLine
from chaos.system.logs import LogCollector
from chaos.system.pauses import Pauses, PlannedPause
from chaos.system.pool import PROCESSES_MAX, ClientPool
from chaos.system.recent_crashes import RecentCrashes
from chaos.system.reliability import ReliabilityCheck
from chaos.system.schema import Clients, Suite, System
from chaos.system.shells import ShellCheck
from chaos.system.suites.run import SuiteRun
from chaos.system.tester import tester_job
from chaos.system.triggers import SystemTriggers
from chaos.system.waiting import Obstacle, Wait, announcing_wait, is_set_within
from chaos.trace.events import Trace
from chaos.trace.members import member_name
from chaos.trace.reader import CAPTURE_FILE
from chaos.trace.sentence import pluralise
from chaos.verdict.assertions import SCOPE_NOTE
from chaos.verdict.claims import CONVERGED, RECOVERED, Claim
from chaos.verdict.crash_evidence import CrashEvidence
from chaos.verdict.exits import Job
from chaos.verdict.full_disks import FullDisk, has_other_cause
from chaos.verdict.power_cuts import damaged_files
from chaos.verdict.progress import ProgressDeadline, RecoveryDeadline
from chaos.verdict.stalls import Deadline, StallMeter, now_s
from cluster.constant_functions import always_empty
from cluster.trace_codes import NoteCode
from scheduler.jobspec.manifest import Bundle

STABLE_S: Final = 5.0
"""A member that has restarted must stay up for this long. In a crash loop, it works now and then."""
FIRST_PORT_S: Final = 30.0
FURTHER_PORT_S: Final = 2.0
"""A test connects at once. So without a `start_period`, it waits this long for the first port and each further one."""
OUTPUT_DIRECTORY: Final = "output"


class SystemScenario(Struct, frozen=True):
    """The parts of a `Scenario` that an experiment needs."""

    bundles: dict[str, Bundle]
    clients: Clients | None
    at: tuple[Step, ...]
    duration: str
    seed: int
    suite: Suite | None = None
    has_test: bool = False


def _paused_s(scenario: SystemScenario) -> float:
    """Return an upper bound on the time for which the steps pause any one process."""
    duration_s = parse_seconds(scenario.duration, "duration")
    pauses = (step for step in scenario.at if step.fault and step.definition.effect().paused)
    return min(duration_s, sum(step.for_ms / 1000 or duration_s for step in pauses))


class SystemExperiment:
    """Deploy a system, observe it while the scenario's faults happen, and remove it.

    Args:
        scenario: A scenario whose selectors name the run's namespace.
        run: The run's ID, which is also that namespace.

    Attributes:
        unknowns: Reasons why the experiment is inconclusive.
        notes: Remarks that do not change the verdict.
        tester: The allocation of the member ``test``, or "" if no test drives the run.
        differences: See `Bundle.differences`.

    Raises:
        FaultUnsupported: The backend cannot reach workloads.
    """

    def __init__(
        self,
        scenario: SystemScenario,
        system: System,
        backend: Backend,
        run: str,
        say: Callable[[str], None],
        stalls: StallMeter,
    ) -> None:
        if backend.workloads is None or not isinstance(backend, LiveBackend):
            raise FaultUnsupported(
                f"[system] needs access to workloads, but {backend.workloads_unavailable}",
                hint=WORKLOADS_HINT,
            )
        bundles = scenario.bundles
        bundle = bundles[""]
        self._system = system
        self._clients = scenario.clients
        self._tracer = backend.tracer
        self._workloads = backend.workloads
        self._run = run
        self._say = say
        self._stalls = stalls
        self._claims: list[Claim] = []
        self._faults: list[Op] = []
        self._why_reads_not_final = "the final reads did not take place"
        self._disputed_writes: tuple[int, ...] = ()
        self._deployment = Deployment(system, bundle, backend.api, backend.workloads, run)
        self._disks = SystemDisks(system, scenario.at, backend.workloads, run)
        self._disk_limit = ""
        self._shells = ShellCheck(system, scenario.clients, scenario.at)
        self._all_jobs = [job for part in bundles.values() for job in part.jobs]
        has_payloads = system.capture == "payloads" and not is_hiding()  # a secret can be split between packets
        self._traffic = TrafficRecorder(backend.workloads, run, has_payloads=has_payloads)
        self._per_rng = Random(f"per:{scenario.seed}")  # noqa: S311
        self._pool: ClientPool[Generator] | None = None
        if scenario.clients is not None:
            rng = Random(f"clients:{scenario.seed}")  # noqa: S311
            generator, paused_s = GENERATORS[scenario.clients.model], _paused_s(scenario)
            # A broker would create the other keys on demand, perhaps with too few replicas to survive a fault.
            has_one_key = generator.uses_keys and scenario.clients.keys is None and system.creates_only_k0()
            clients = replace(scenario.clients, keys=1) if has_one_key else scenario.clients
            self._pool = ClientPool(clients, generator, backend.workloads, backend.tracer, run, rng, paused_s)
            if has_one_key:
                why = "the clients used one key, because the system's setup names only k0; set clients.keys for more"
                self._pool.generator.why_few_keys = why
        self.suite: SuiteRun | None = None
        if scenario.suite is not None:
            self.suite = SuiteRun(scenario.suite, scenario.seed, backend.workloads, backend.tracer, run, say)
        self._allocations: list[str] = []
        self._client_only: set[str] = set()
        """The members that run clients, and have opened no port."""
        self._pause_steps = [
            step for step in scenario.at if step.fault == "pause" and step.workloads_only and not step.on
        ]
        self._incarnations: Incarnations = {}
        selectors = job_selectors([selector for step in scenario.at for selector in step.selectors])
        self._named_jobs = {selector.job.partition("/")[2] for selector in selectors}
        self._possible_tasks: set[str] = set()
        """The members that may be one-off tasks even if a network fault aims at them, because a pattern chose them."""
        self._is_ready = False
        self._is_working = False
        self._load_began_unix_s = math.inf
        self._has_begun = False
        self.has_load_ended = False
        self._proofs: Callable[[], Iterable[Proof]] = always_empty
        self._crash_evidence = CrashEvidence(system.crash_patterns)
        self._crashes = CrashCollector(backend.workloads, run, self._crash_evidence)
        self.assertions = AssertionCollector(backend.workloads, run)
        self._logs = LogCollector(
            StatusReader(backend.api),
            self._deployment.jobs,
            self._fault_times_s,
            self._deployment.spec_at,
            self._crash_evidence,
        )
        self._output: list[OutputLine] = []
        self.members = MemberWatcher(backend.workloads, self._deployment.jobs, system.roles, backend.tracer, run)
        self.triggers = SystemTriggers(backend.workloads, self.members, self._logs, run, scenario.seed)
        self.tester = f"{run}/{TEST_JOB}.0" if scenario.has_test else ""
        self.recent_crashes = RecentCrashes(
            backend, self._deployment, self._logs, self._crashes, self._crash_evidence, run
        )
        self._ports_due_s = 0.0
        self._unready_s = 0.0
        """When a wait for a test last found that the system was not ready."""
        self._watched_heal_s = 0.0
        self._failed_recovery: Claim | None = None
        if self.tester:
            self._deployment.add_outsider(tester_job(run, self._all_jobs))
            self.members.add_test(self.tester)
        per = scenario.clients.per if scenario.clients else ""
        self.changes = Changes(bundles, self._deployment, self.members, self._logs, self._pool, per, self._new_wait)
        self.unknowns: list[str] = []
        self.lost_agent = ""
        """Describes a dead agent. Its members are neither restarted nor reachable for clients and checks."""
        self.notes = [warning for part in bundles.values() for warning in part.warnings]
        self.notes += self._disks.notes
        if system.capture == "payloads" and not has_payloads:
            self.notes.append("the capture has no payloads, because they could contain a secret parameter")
        self.differences = tuple(dict.fromkeys(text for part in bundles.values() for text in part.differences))

    @property
    def jobs(self) -> list[str]:
        """The IDs of the system's jobs."""
        return list(self._deployment.submitted)

    @property
    def history(self) -> list[Op]:
        """A copy of the clients' history so far."""
        return list(self._pool.history) if self._pool else []

    async def start(self) -> bool:
        """Deploy the system, and wait until it and its clients work. Return whether the experiment can begin.

        Raises:
            FaultUnsupported: A disk fault cannot act on this system or on these nodes, or a member lacks a shell.
        """
        await self._disks.register(self._all_jobs)
        self._say(Detail(f"deploying {', '.join(self._deployment.jobs)}"))
        if self._system.capture != "off":
            await self._traffic.start()
        await self._crashes.start()
        await self.recent_crashes.start()
        if error := await self._deployment.create():
            self.unknowns.append(f"the system could not be deployed: {error}")
            return False
        self._logs.start()
        self.assertions.start()
        if not await self._become_ready():
            return False
        if not await self._wait_for_ports():
            return False
        if self._clients is not None and self._pool is not None:
            try:
                await self.members.wait_for([self._clients.per])
                self._allocations = [member.id for member in self.members.select(self._clients.per, self._per_rng)]
            except SelectorUnresolved as unresolved:
                self.unknowns.append(f"clients.per could not be resolved: {unresolved}")
                return False
            if 2 * self._clients.concurrency * len(self._allocations) > PROCESSES_MAX:
                self.unknowns.append(f"clients.per and concurrency ask for more than {PROCESSES_MAX} processes")
                return False
            self._pool.place(self._allocations)
            if not await self._prepare(self._pool.warm_up, "the clients did not work before the first fault"):
                return False
            await self._pool.generator.choose_keys()
            await self._pool.generator.measure_keys()
            portless = {member.id for member in await self._workloads.allocations() if member.is_listening is False}
            self._client_only = portless.intersection(self._allocations)
        if self.suite is not None and not await self._start_suite(self.suite):
            return False
        await self._disks.start()
        self._incarnations = await self._deployment.incarnations()
        silent = dict.fromkeys(filter(self._deployment.is_silent_with_image_check, self._incarnations), False)
        for member, is_listening in (await self._deployment.listening() | silent).items():
            if not is_listening and member_name(member).rpartition(".")[0] not in self._named_jobs:
                self._possible_tasks.add(member)
            elif is_listening and self._pool is None:  # clients tell better whether the system works
                self._deployment.listeners.add(member)
        if self.tester:
            await self.recent_crashes.has_changed()  # so that the first test does not look into the start
        placement = f"; clients run in {pluralise(len(self._allocations), 'allocation')}" if self._pool else ""
        self._say(Detail(f"the system is ready{placement}"))
        return True

    async def _start_suite(self, suite: SuiteRun) -> bool:
        async def set_up(wait: Wait) -> bool:
            obstacle = Obstacle("no member has sent setup_complete; if none does, set suite.setup_complete = false")
            while not await is_set_within(self.assertions.setup_complete, READY_POLL_S):
                wait.report(obstacle)
            return True

        failure = f"the suite was not set up within {self._system.timeout}"
        if suite.settings.setup_complete and not await self._prepare(set_up, failure):
            return False
        return await suite.start(await self._deployment.incarnations())

    async def _become_ready(self) -> bool:
        """Set the system up and wait for it. Raises FaultUnsupported as soon as a shell or an emulator is missing."""
        failure = f"the system was not ready within {self._system.timeout} of its deployment"
        preparing = asyncio.create_task(self._prepare(self._set_up, failure))
        try:
            while True:
                done, _ = await asyncio.wait([preparing], timeout=READY_POLL_S)
                self._shells.check(await self._workloads.allocations(), self._deployment.allocations)
                for note in map(emulation_note, self._workloads.foreign_images(self._run)):
                    if note not in self.notes:
                        self.notes.append(note)
                        self._say(Detail(note))
                if done:
                    return preparing.result()
        finally:
            if preparing.cancel():
                await asyncio.wait([preparing])

    async def _wait_for_ports(self) -> bool:
        """Give slow starters and one-off tasks the `start_period`. Return whether the system is still ready."""
        is_default = self._system.start_period is None and bool(self.tester)
        period = self._system.start_period or (f"{FIRST_PORT_S:g}s" if is_default else "0s")
        if not (period_s := parse_seconds(period, "system.start_period")):
            return True
        self._ports_due_s = now_s() + period_s
        silent: list[str] = []

        async def have_started() -> bool:
            changed_s = now_s()
            while True:
                listening = await self._deployment.listening()
                names = sorted(member_name(member) for member in listening if not listening[member])
                if names and not silent:
                    self._say(Detail(f"no port is open yet in {', '.join(names)}"))
                if names != silent or not self._deployment.has_had_open_port:
                    changed_s = now_s()
                silent[:] = names
                # A member that is between two starts is neither silent nor ready.
                is_ready = (is_default or not names) and not await self._deployment.why_not_ready()
                if is_ready and (not names or now_s() - changed_s >= FURTHER_PORT_S):
                    return True
                await asyncio.sleep(READY_POLL_S)

        with announcing_wait(self._say, f"each member to open a port or exit, for up to {period} (start_period)"):
            has_ended_early = await Deadline(period_s, self._stalls).wait_for(have_started())
        if not has_ended_early and (obstacle := await self._deployment.why_not_ready()):
            self.unknowns.append(f"the system was not ready at the end of system.start_period: {obstacle.text}")
            return False
        if silent:
            limit = "in time (see system.start_period)" if has_ended_early else f"within {period}"
            self.notes.append(f"{', '.join(silent)} opened no port {limit}, so running counted as ready")
        return True

    async def wait_for_port(self, allocation: str) -> None:
        """Give a member that a test wants to call the rest of the start period to open its first port."""
        while allocation not in self._deployment.listeners and now_s() < self._ports_due_s:
            is_listening = (await self._deployment.listening()).get(allocation)
            if is_listening is None:  # it has a readiness check, or does not run
                return
            if is_listening:
                self._deployment.listeners.add(allocation)
            else:
                await asyncio.sleep(READY_POLL_S)

    async def wait_until_ready(self) -> Claim:
        """Wait for the system between two faults of a test. Return the claim that it was ready in time."""
        wait = self._new_recovery_wait()

        async def becomes_ready() -> bool:
            await self._deployment.wait_until_ready(wait, after_faults=True)
            return True

        async with self._deployment.pausing(wait):
            is_ready = bool(await wait.deadline.wait_for(becomes_ready()))
        if wait.deadline.elapsed_s >= READY_POLL_S:
            self._unready_s = now_s()
        summary = f"the system was not ready within {self._system.timeout} after the faults: {wait.obstacle.text}"
        return wait.claim(RECOVERED, "the system was ready" if is_ready else summary, is_met=is_ready)

    async def check(self, healed_s: float, *, has_faults: bool) -> list[Claim]:
        """Watch the system at the end of a test, and return the claims that have failed since the last call.

        Args:
            healed_s: When the last fault was healed, on the event loop's clock, or 0.
            has_faults: Whether any are still in effect, so that the system need not be ready.
        """
        self._identify_servers()
        has_changed = await self.recent_crashes.has_changed()
        is_new_heal = healed_s > self._watched_heal_s
        claims: list[Claim | None] = []
        if (has_changed or is_new_heal) and not has_faults and not self._failed_recovery:
            self._watched_heal_s = healed_s
            claims.append(await self._watch(healed_s if is_new_heal else None))
            has_changed |= await self.recent_crashes.has_changed()
        if has_changed:
            stall = self._stalls.describe_if_severe(healed_s or now_s() - STABLE_S, now_s())
            claims.insert(0, await self.recent_crashes.claim(stall, self.evidence))
            if claims[0] is not None and has_faults:
                await self.wait_until_ready()  # for the next test's sake; a fault may rightly prevent it
        return [claim for claim in claims if claim is not None and claim.status != "held"]

    async def _watch(self, healed_s: float | None) -> Claim:
        """Wait until the system is ready. After a heal, it must still be so at the end of `system.watch`."""
        claim = await self.wait_until_ready()
        if claim.status == "held" and healed_s is not None:
            # The time in which a member starts does not count, or a slow starter would not be watched at all.
            until_s = max(healed_s, self._unready_s) + parse_seconds(self._system.watch, "system.watch")
            await asyncio.sleep(until_s - now_s())
            claim = await self.wait_until_ready()
        if claim.status == "held":
            self._incarnations |= await self._deployment.incarnations()  # the recovery need not watch them again
        else:
            self._failed_recovery = claim
        return claim

    def _new_wait(self, extra_s: float = 0) -> Wait:
        return Wait(Deadline(parse_seconds(self._system.timeout, "system.timeout") + extra_s, self._stalls), self._say)

    def _wait_after_faults(self, deadline: ProgressDeadline) -> Wait:
        """Start the wait that the members' log lines and responses go to from now on."""
        routine = self._logs.texts_between(self._load_began_unix_s, min(self._fault_times_s(), default=math.inf))
        if self._pool is not None:
            routine += self._pool.routine_errors.values()
        wait = Wait(deadline, self._say, routine)
        self._logs.on_line = wait.look_for_progress
        if self._pool is not None:
            self._pool.on_failure = partial(wait.look_for_progress, is_response=True)
        return wait

    def _new_recovery_wait(self) -> Wait:
        limit_s = parse_seconds(self._system.timeout, "system.timeout")
        return self._wait_after_faults(RecoveryDeadline(limit_s, self._stalls))

    async def _prepare(self, step: Callable[[Wait], Awaitable[bool]], failure: str) -> bool:
        wait = self._new_wait()
        async with self._deployment.pausing(wait):
            has_succeeded = await wait.deadline.wait_for(step(wait))
        if has_succeeded:
            return True
        # A stall explains only that the time ran out. It explains neither a step that gave up nor a wrong command.
        needed_more_time = has_succeeded is None and not wait.obstacle.is_misconfigured
        stall = wait.deadline.excuse if needed_more_time else ""
        reasons = f"{failure}: {wait.obstacle.text}", await self._missing_network(), stall
        self.unknowns.append("; ".join(filter(None, reasons)))
        return False

    async def _missing_network(self) -> str:
        """Describe a node on which the system has no addresses or names, or return ""."""
        for allocation in await self._workloads.allocations():
            if allocation.bridge_error and allocation.id.startswith(f"{self._run}/"):
                return f"{allocation.node} has no bridge network ({allocation.bridge_error}), so names do not resolve"
        return ""

    async def _set_up(self, wait: Wait) -> bool:
        if not await self._deployment.set_up(wait):
            return False
        await self._deployment.wait_until_ready(wait)
        return True

    async def run(self, stop: asyncio.Event, healed: asyncio.Event, proofs: Callable[[], Iterable[Proof]]) -> None:
        """Run the clients until `stop` is set. Once `healed` is set too, wait for recovery and convergence.

        `proofs` returns the record of each fault so far. The resulting claims are kept for `evidence`.
        """
        self._proofs = proofs
        self._load_began_unix_s = time.time()
        self._has_begun = True
        try:
            await self._observe(stop, healed)
        finally:  # an interrupted run is judged too, and the removal of its system is no part of the evidence
            if self._pool is not None:
                self._add_faults_to_history(self._pool)
            self._tracer.emit("note", code=NoteCode.OBSERVATION_ENDED, text="the observation has ended", run=self._run)

    async def _observe(self, stop: asyncio.Event, healed: asyncio.Event) -> None:
        pool, done = self._pool, asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.members.run(done))
            if self._system.count_syncs:
                tasks.create_task(self.triggers.count_syncs(stop))
            if pool is not None:
                pool.pauses = Pauses(self._proofs, self._planned_pauses())
                await pool.run(stop, lambda: any(self._proofs()))
            if self.suite is not None:
                self.suite.runner.proofs = self._proofs
                await self.suite.drive(tasks, stop)
            self.has_load_ended = True
            background = tasks.create_task(pool.generator.outlast_load()) if pool is not None else None
            await healed.wait()
            if pool is not None and not pool.processes:
                self.unknowns.append("the steps removed every member that had clients; widen clients.per")
                done.set()
                return
            self._set_recovery_goal()
            self._claims.append(await self._with_changes(await self._recover()))
            if pool is not None and pool.generator.has_ending:
                self._claims.append(await self._converge(pool, self._claims[-1]))
            if self.suite is not None:
                await self.suite.finish(is_ready=self._is_ready)
            if background is not None:
                background.cancel()
            done.set()
        if pool is not None:
            self.unknowns += await pool.problems()

    def _planned_pauses(self) -> list[PlannedPause]:
        """Predict the pauses that will stop some of the clients, and no server. A random target is only a guess."""
        planned = []
        for step in self._pause_steps:
            try:
                targets = frozenset(member.id for member in self.members.select(step.target or "", self._per_rng))
            except SelectorUnresolved:
                continue
            if targets <= self._client_only:
                planned.append(PlannedPause(now_s() + step.at_ms / 1000, step.for_ms / 1000 or math.inf, targets))
        return planned

    def _set_recovery_goal(self) -> None:
        """Determine which jobs must run again, and how many members must serve: as many as before the faults."""
        self._identify_servers()
        if self._pool is not None:
            first_fault_s = min((proof.began_s for proof in self._proofs() if proof.began_s), default=math.inf)
            self._pool.generator.count_serving(first_fault_s)

    def _identify_servers(self) -> None:
        impaired = {allocation for proof in self._proofs() for allocation in proof.impaired} - self._possible_tasks
        self._deployment.identify_servers(
            running={*self._incarnations, *self.changes.added}, called={*self._allocations, *impaired}
        )

    def _add_faults_to_history(self, pool: ClientPool[Generator]) -> None:
        """Record the faults that began as Jepsen's nemesis operations, for the exported history."""
        for proof in self._proofs():
            if not proof.began_s:
                continue
            times_s = (proof.injecting_s, proof.began_s, proof.ended_s, proof.healed_s)
            self._faults += nemesis_ops(proof.description, [pool.time_ns(at_s) for at_s in times_s if at_s])
            if proof.outcomes:
                results = "; ".join(outcome.text for outcome in proof.outcomes)
                self._faults[-1] = replace(self._faults[-1], value=f"{proof.description}: {results}")

    async def _look_for_lost_agent(self) -> None:
        for member in await self._workloads.allocations():
            if member.is_stale and member.id.startswith(f"{self._run}/"):
                self.lost_agent = f"Skerry's agent on {member.node}, which runs {member.id}, does not respond"

    async def _with_changes(self, recovered: Claim) -> Claim:
        """Return the claim about the recovery in the light of what the steps have changed."""
        rollouts = self._deployment.rollouts
        if not rollouts.rolled_back or recovered.status == "violated":
            return recovered.excused(await self._deployment.why_left_down())
        # The old version has recovered, but the scenario is about the new one.
        job, summary = next(iter(rollouts.rolled_back.items()))
        fault = self.changes.disturbed_rollouts.get(job)
        claim = Claim(RECOVERED, "liveness", "violated", summary)
        claim = claim.excused(f"{fault} was in effect during the rollout" if fault else "")
        claim = claim.excused("Skerry had not started it in time" if job in rollouts.unplaced else "")
        began_s = min(proof.injecting_s for proof in self._proofs() if proof.outcomes)
        return claim.excused(self._stalls.describe_if_severe(began_s, now_s()))

    async def _recover(self) -> Claim:
        """Decide whether the system recovers, and whether that lasts."""
        if self._failed_recovery:
            return self._failed_recovery
        wait = self._new_recovery_wait()
        while (claim := await self._wait_until_working(wait)).status == "held":
            current = await self._deployment.incarnations()
            if not (watch_s := self._time_to_stability_s(current)):
                break
            # What follows may outlast the deadline, because it only confirms a recovery that came in time.
            if member := await self._first_restart(current, watch_s):
                wait.report(Obstacle(f"{member_name(member)} has not stayed up for {STABLE_S:.0f} s", member=member))
                continue
            wait = self._new_recovery_wait()
            confirmation = await self._wait_until_working(wait)
            if confirmation.status == "held":
                break
            return replace(confirmation, summary=f"the recovery did not last; {confirmation.summary}")
        return await self._with_success_rates(claim, wait) if claim.status == "held" else claim

    async def _with_success_rates(self, recovered: Claim, wait: Wait) -> Claim:
        """Return the claim about the recovery in the light of how often the operations succeed."""
        if self._pool is None:
            return recovered
        proofs = [proof for proof in self._proofs() if proof.began_s]
        first_fault_s = min((proof.injecting_s or proof.began_s for proof in proofs), default=now_s())
        healed_s = max((proof.healed_s for proof in proofs), default=now_s())
        async with self._deployment.pausing(wait):
            obstacle = await ReliabilityCheck(self._pool, wait, self._stalls, (first_fault_s, healed_s)).run()
        if obstacle is None:
            return recovered
        wait.report(obstacle)
        summary = f"the system did not work as before within {self._system.timeout} after the faults: {obstacle.text}"
        return wait.claim(RECOVERED, summary, is_met=False)

    async def _wait_until_working(self, wait: Wait) -> Claim:
        async def works() -> bool:
            self._is_ready = False
            await self._deployment.wait_until_ready(wait, after_faults=True)
            self._is_ready = True
            return self._pool is None or await self._pool.recover(wait)

        async with self._deployment.pausing(wait):
            is_working = self._is_working = bool(await wait.deadline.wait_for(works()))
        if is_working:
            operations = ", and each kind of operation worked" if self._pool else ""
            summary = f"the system was ready{operations} {wait.deadline.elapsed_s:.1f} s after the load ended"
        else:
            state = "did not work" if self._is_ready else "was not ready"
            summary = f"the system {state} within {self._system.timeout} after the faults: {wait.obstacle.text}"
        return wait.claim(RECOVERED, summary, is_met=is_working)

    def _restarted(self, before: Incarnations, after: Incarnations) -> list[str]:
        """Return the members that have exited or started in between, except one-off tasks."""
        changed = {member for member, _ in before.items() ^ after.items()}
        return sorted(filter(self._deployment.must_keep_running, changed))

    def _time_to_stability_s(self, current: Incarnations) -> float:
        """Return how much longer the restarted members must stay up."""
        uptimes_s = [
            # Without clients, nothing shows that a member did any work before it was found ready.
            self.members.uptime_s(member, current[member]) if self._pool and member in current else 0
            for member in self._restarted(self._incarnations, current)
        ]
        return max(0, STABLE_S - min(uptimes_s, default=math.inf))

    async def _first_restart(self, current: Incarnations, within_s: float) -> str:
        """Return the first member that exits or starts within this time, or ""."""
        polls = math.ceil(within_s / READY_POLL_S)
        for _ in range(polls):
            await asyncio.sleep(within_s / polls)
            if restarted := self._restarted(current, await self._deployment.incarnations()):
                return restarted[0]
        return ""

    async def _converge(self, pool: ClientPool[Generator], recovered: Claim) -> Claim:
        if not self._is_ready:  # a system that is still recovering may lack data that it has not lost
            return Claim(CONVERGED, "liveness", "undecided", "there were no final reads, as the system was not ready")
        with announcing_wait(self._say, f"the end of clients.settle, which is {pool.clients.settle_s:g} s"):
            await asyncio.sleep(pool.clients.settle_s)
        self._say(Detail("reading the final state"))
        wait = self._wait_after_faults(ProgressDeadline(self._system.converge_timeout_s, self._stalls))
        async with self._deployment.pausing(wait):
            claim, self._why_reads_not_final, self._disputed_writes = await pool.generator.finish(wait)
        if recovered.status == "undecided" and not self._is_working:
            excuse = "the system may still have been recovering"
            self._why_reads_not_final = self._why_reads_not_final or excuse
            return claim.excused(excuse)
        return claim

    def _fault_times_s(self) -> list[float]:
        unix_offset_s = time.time() - now_s()
        return [at + unix_offset_s for proof in self._proofs() for at in (proof.began_s, proof.ended_s) if at]

    async def collect_output(self) -> None:
        """End the capture, and then trace the allocations' logs, so that they cover every packet."""
        if any(claim.status != "held" for claim in self._claims):
            await self._look_for_lost_agent()  # which would make the failure Skerry's, and not the system's
        await self._collect_assertions()
        foreign = self._workloads.foreign_images(self._run)  # a step may have added some
        self.notes += [emulation_note(image) for image in foreign if not image.refusal]
        await self._traffic.stop()
        self._output = await self._logs.finish()
        if jobs := sorted(self._logs.unlisted_jobs):
            self.notes.append(f"logs may be missing, because no replica returned {', '.join(jobs)}")
        for line in self._output:
            self._tracer.emit("output", run=self._run, **asdict(line))
        await self._crashes.finish()

    async def _collect_assertions(self) -> None:
        await self.assertions.finish()
        evidence = self.assertions.evidence
        if evidence.uncollected and self._has_begun:
            self.notes.append(f"SDK assertions cannot be collected from {', '.join(evidence.uncollected)}")
        if evidence.records:
            self.notes.append(SCOPE_NOTE)
        elif self.suite is not None and self._has_begun:
            self.notes.append("the suite reported no assertions, so only the exit codes of its commands were checked")
        for name, record in evidence.records.items():
            if record.outcome in ("held", "violated"):
                self._tracer.emit(
                    "assertion",
                    run=self._run,
                    allocation=record.allocation,
                    text=name,
                    held=record.outcome == "held",
                    at=record.at,
                )

    async def remove(self) -> None:
        """Remove the system from the cluster."""
        self._say(Detail("removing the system"))
        self._crashes.stop()
        self.assertions.stop()
        self._disk_limit = await self._disks.exceeded_limit()
        if self._disk_limit:
            self.unknowns.append(self._disk_limit)
        if self._pool is not None:
            await self._pool.aclose()
        try:
            with announcing_wait(self._say, "the system to be removed"):
                is_removed = await self._deployment.remove()
        except ResponseInvalid as error:
            is_removed = False
            self.unknowns.append(str(error))
        if not is_removed:
            self.unknowns.append(f"the system was not removed; see `skerry job ls --namespace {self._run}`")
            self._say(self.unknowns[-1])  # a run that crashes prints no verdict
        await self._disks.unregister()

    def unexercised(self, proofs: Collection[Proof]) -> list[str]:
        """Describe the faults that no client operation met."""
        problems = self.suite.unexercised() if self.suite else []
        for proof in proofs:
            if self._pool is not None and not self._pool.has_exercised(proof):
                advice = "make it longer, or raise clients.rate"
                problems.append(f"no client tried an operation during {proof.description}; {advice}")
        return problems

    def full_disks(self, proofs: Collection[Proof]) -> list[FullDisk]:
        """Return the faults that filled volumes."""
        time_ns = self._pool.time_ns if self._pool else int  # without clients, there is no history to look at
        return [
            FullDisk(
                description=proof.description,
                phases=tuple(sorted(proof.phases)),
                period_ns=(time_ns(proof.began_s), time_ns(proof.healed_s)),
                has_other_cause=has_other_cause(proof, proofs),
            )
            for proof in proofs
            if proof.fills_volumes
        ]

    def with_exercise(self, claim: Claim, proofs: Collection[Proof], trace: Trace) -> Claim:
        """Add to the claim `exercised` what each fault met."""
        if self._pool is None:
            return claim
        nodes = {member.id: member.node for member in self.members.members if not member.is_test}
        images = {job: spec.get("image") for job, spec in self._deployment.jobs.items()}
        exercise = Exercise(self._pool.generator, nodes, images, self._client_only, trace, self._run)
        return exercise.add_to(claim, proofs)

    async def catch_up(self) -> bool:
        """Read the logs and the nodes' reports now. Return whether `evidence` then has all that happened before."""
        await asyncio.gather(self._logs.catch_up(), self._crashes.catch_up())
        self._disk_limit = await self._disks.exceeded_limit()
        return not self._logs.is_behind

    def evidence(self) -> SystemEvidence:
        """Return a copy of the observations so far."""
        clients, awaited = None, [RECOVERED]
        if (pool := self._pool) is not None:
            clients = ClientEvidence(
                model=pool.clients.model,
                options=pool.clients.options,
                why_not_final=self._why_reads_not_final,
                disputed_writes=self._disputed_writes,
                alternative=pool.generator.alternative(),
            )
            awaited += [CONVERGED] if pool.generator.has_ending else []
        return SystemEvidence(
            has_begun=self._has_begun,
            jobs=msgspec.convert(self._deployment.jobs, dict[str, Job]),
            servers=tuple(sorted(self._deployment.servers)),
            has_loop_disks=self._disks.are_loop_disks,
            crashes=self._crash_evidence.so_far(),
            log_gaps=self._logs.gaps(),
            awaited=tuple(awaited),
            waits=tuple(self._claims),
            assertions=tuple(self.assertions.evidence.claims(self.suite.coverage() if self.suite else {})),
            suite=tuple(self.suite.claims() if self.suite else ()),
            disk_limit=self._disk_limit,
            damage=damaged_files(self._proofs()),
            clients=clients,
        )

    def export_traffic(self, directory: Path) -> list[str]:
        """Write the packets into the run's directory, and return notes on their gaps. This can take seconds of CPU."""
        return self._traffic.export(directory / CAPTURE_FILE)

    def export(self, directory: Path) -> None:
        """Write the history and the logs into the run's directory."""
        write_histories(self.history, directory, self._faults)
        (directory / OUTPUT_DIRECTORY).mkdir(exist_ok=True)
        texts: dict[str, list[str]] = {}
        for line in self._output:
            texts.setdefault(line.allocation.rpartition("/")[2], []).append(f"{hide(line.text)}\n")
        for name, lines in texts.items():
            (directory / OUTPUT_DIRECTORY / f"{name}.log").write_text("".join(lines), encoding="utf-8")

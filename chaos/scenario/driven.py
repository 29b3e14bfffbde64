"""Let a test in another process decide a run's faults and its end. See `chaos.scenario.driver_protocol`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
from collections.abc import Callable
from random import Random
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agents.faults.protocol import LocalAllocation
from chaos.backends.protocols import Backend
from chaos.backends.workloads import REQUEST_TIMEOUT_S, START_TIMEOUT_S, STOP_TIMEOUT_S
from chaos.cluster_status import until
from chaos.errors import ChaosError, ScenarioInvalid
from chaos.faults.engine import Engine
from chaos.faults.network import DnsFault
from chaos.faults.proof import Proof
from chaos.faults.selectors import TEST_JOB, check_selector, in_namespace, job_selectors, terms_of
from chaos.faults.steps import ScheduledFault, Step
from chaos.progress import Detail
from chaos.redaction import hide
from chaos.scenario import driver_protocol as wire
from chaos.scenario import joining
from chaos.scenario.mistakes import convert
from chaos.scenario.schema import Scenario, check_added_step, fault_schedule
from chaos.system.experiment import SystemExperiment
from chaos.system.waiting import is_set_within
from chaos.trace.events import Trace
from chaos.trace.members import member_name
from chaos.verdict.assertions import is_waived
from chaos.verdict.claims import EXERCISED, Claim, validity_claim
from chaos.verdict.stalls import now_s
from cluster.errors import SkerryError
from cluster.net.interfaces import Channel

TEST: Final = "test"
"""The claim that the test's own assertions held."""
REQUESTS_MAX: Final = 4096
"""How many requests are handled at a time. Each connection needs up to three."""
FAULTS_MAX: Final = 4096
MARKS_MAX: Final = 20_000
DURATION_S_MAX: Final = 12 * 3600
EVIDENCE_LINES_MAX: Final = 12
RELAY_NOTE: Final = (
    "the test's connections were relayed, and the relay accepts and acknowledges everything, so they cannot show "
    "connect timeouts, refusals, keepalives or TCP_USER_TIMEOUT; `skerry chaos exec` needs no relay"
)
_WHOLE_TEST: Final = 0
"""The number of the step that spans the test."""
_TIMING_FIELDS: Final = frozenset({"t", "on", "within", "heal", "search"})


class DrivenTest:
    """Carry out a driver's requests, and the scenario's own steps meanwhile.

    Attributes:
        problems: The faults and connections that Skerry could not provide. A test that catches the error cannot pass.
    """

    def __init__(
        self,
        driver: wire.Driver,
        scenario: Scenario,
        system: SystemExperiment,
        engine: Engine,
        backend: Backend,
        run: str,
        say: Callable[[str], None],
    ) -> None:
        assert backend.workloads is not None, "a system needs them"
        self.problems: list[str] = []
        self._driver = driver
        self._scenario = scenario
        self._system = system
        self._engine = engine
        self._workloads = backend.workloads
        self._tracer = backend.tracer
        self._run = run
        self._say = say
        self._rng = Random(f"driver:{scenario.seed}")  # noqa: S311
        self._tasks = asyncio.TaskGroup()
        self._fault_numbers = itertools.count(1)
        self._endings: dict[str, tuple[asyncio.Event, asyncio.Task[str]]] = {}
        """For each of the test's faults, the request to heal it, and the task that does so and returns its error."""
        self._checked_faults: set[str] = set()
        self._unchecked_problems: list[str] = []
        self._checking = asyncio.Lock()
        self._connection_numbers = itertools.count(1)
        self._tunnels: dict[int, tuple[Channel, str]] = {}
        """Each relayed connection, with the member that it comes from."""
        self._sources = {system.tester}
        self._marks = 0
        self._began_s = 0.0
        self._finish: wire.Finish | None = None

    def claim(self, trace: Trace) -> Claim:
        """Return the claim that the test passed."""
        warnings = list(filter(None, map(self._warning, self._engine.proofs.values())))
        return replace(self._outcome(trace), warnings=tuple(dict.fromkeys(warnings))[:EVIDENCE_LINES_MAX])

    def _outcome(self, trace: Trace) -> Claim:
        if self.problems and not (self._finish and self._finish.failure):
            return Claim(TEST, "safety", "undecided", self.problems[0])
        if self._finish is None:
            return Claim(TEST, "safety", "undecided", "the test did not finish")
        if not self._finish.failure:
            return Claim(TEST, "safety", "held", "the test's own assertions held")
        summary, *evidence = self._finish.failure.splitlines()[:EVIDENCE_LINES_MAX]
        ended_s = max((event.t for event in trace.kind("test-step") if event.text("run") == self._run), default=None)
        claim = Claim(TEST, "safety", "violated", summary, tuple(evidence), at_s=ended_s)
        return claim.excused(next(iter(self.problems), ""))

    def _warning(self, proof: Proof) -> str:
        """Describe a network fault that the test cannot have noticed directly, or return ""."""
        fault = proof.fault
        if fault.effect is None or fault.may_be_idle or not proof.healed or proof.problem:
            return ""
        if any(map(proof.has_touched, self._sources)):
            return ""
        return f"{self._short(proof.description)} missed all of the test's own connections"

    def _short(self, text: str) -> str:
        return text.replace(f"{self._run}/", "")

    async def run(self) -> None:
        """Serve the driver until its test ends. Then heal the faults that are left, and watch the system."""
        self._began_s = now_s()
        self._mark(_WHOLE_TEST, "began", self._driver.test)
        try:
            async with asyncio.timeout(DURATION_S_MAX), self._driver.connected() as pipes, self._tasks:
                await self._drive(*pipes)
        except TimeoutError:
            self._add_problem(f"the test took longer than {DURATION_S_MAX} s")
        finally:
            await asyncio.gather(*(_close(tunnel) for tunnel, _ in self._tunnels.values()))
        if self._finish is not None:
            self._mark(_WHOLE_TEST, "failed" if self._finish.failure else "ok", self._driver.test)
            await self._engine.heal_all()  # the caller repeats this, and reports a failure
            await self._check()

    async def _drive(self, read_line: wire.ReadLine, write_line: wire.WriteLine) -> None:
        async with contextlib.AsyncExitStack() as stack:
            try:
                member = await self._wait_for_member()
                if (network_fd := self._driver.network_fd) is not None:
                    await stack.enter_async_context(joining.serving(member, self._workloads, network_fd, self._post))
            except ChaosError as error:
                self._add_problem(error.message)
                return
            stack.callback(self._tasks.create_task(self._follow_schedule()).cancel)
            await self._serve(read_line, write_line)
            current = await self._running_member()
            if self._driver.network_fd is not None and current is not None and current.pid != member.pid:
                self._add_problem("the member test was restarted, which cut the command off from the network")
        for is_ending, _ in self._endings.values():
            is_ending.set()

    async def _wait_for_member(self) -> LocalAllocation:
        member = await until(self._running_member, START_TIMEOUT_S)
        if member is None or not member.address:
            raise ChaosError(f"the member test did not start with an address of its own within {START_TIMEOUT_S:g} s")
        return member

    async def _running_member(self) -> LocalAllocation | None:
        attempts = (attempt for listed in (await self._workloads.by_node()).values() for attempt in listed or ())
        return next((attempt for attempt in attempts if attempt.id == self._system.tester and attempt.pid), None)

    async def _follow_schedule(self) -> None:
        schedule = [fault for fault in fault_schedule(self._scenario) if not fault.id.startswith(wire.PREPARED)]
        try:
            await self._engine.run(schedule, self._say)
        except SkerryError as error:
            self._add_problem(error.message)
        except asyncio.CancelledError:
            for fault in schedule:
                if fault.id not in self._engine.proofs:
                    why = f"the test ended after {now_s() - self._began_s:.1f} s"
                    self._engine.untriggered.append(f"{fault.step.fault} at {fault.start_s:g} s never began: {why}")
            raise

    async def _serve(self, read_line: wire.ReadLine, write_line: wire.WriteLine) -> None:
        handlers: set[asyncio.Task[None]] = set()

        async def respond(request: wire.Action) -> None:
            try:
                response = wire.Response(request.id, await self._result_of(request))
            except ChaosError as error:
                response = wire.Response(request.id, error=error.message + (error.hint and f"\nhint: {error.hint}"))
            await write_line(msgspec.json.encode(response))

        await write_line(msgspec.json.encode(wire.Response(0)))
        while request := await self._next_action(read_line):
            if len(handlers) >= REQUESTS_MAX:
                self._add_problem(f"the test had more than {REQUESTS_MAX} requests open")
                break
            handler = self._tasks.create_task(respond(request))
            handlers.add(handler)
            handler.add_done_callback(handlers.discard)
        for handler in handlers:
            handler.cancel()

    async def _next_action(self, read_line: wire.ReadLine) -> wire.Action | None:
        """Return None once the test has finished, or cannot go on."""
        try:
            line = await read_line()
            request = wire.parse_request(msgspec.json.decode(line, type=dict[str, Any])) if line else None
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            self._add_problem(f"the test sent an invalid request: {error}")
            return None
        if isinstance(request, wire.Finish):
            self._finish = request
            return None
        return request

    async def _post(self, name: str, body: bytes) -> object:
        """Implements `joining.Perform`."""
        try:
            fields = msgspec.json.decode(body or b"{}", type=dict[str, Any])
            request = wire.parse_request(fields | {"id": 0, "do": name})
            if isinstance(request, wire.Finish):
                raise ValueError("the command's exit ends the test")
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            message = f"the test sent an invalid request to {name[:40]!r}: {error}"
            self._add_problem(message)
            raise ChaosError(message, hint="see docs/guides/test-suites.md") from None
        return await self._result_of(request)

    async def _result_of(self, request: wire.Action) -> object:
        """Perform a request. Raises ChaosError, without secrets."""
        try:
            return await self._perform(request)
        except SkerryError as error:
            # A test may poll for a role during an election, or expect that the system is not ready.
            if not isinstance(request, wire.Select | wire.WaitUntilReady):
                self._add_problem(error.message)
            raise ChaosError(hide(error.message), hint=hide(error.hint)) from None
        except ConnectionError as error:
            if isinstance(request, wire.Inject | wire.Heal):
                self._add_problem(f"a fault could not be injected or healed: {error}")
            raise ChaosError(str(error) or "the connection broke") from None

    def _add_problem(self, text: str) -> None:
        for problems in (self.problems, self._unchecked_problems):
            if len(problems) < EVIDENCE_LINES_MAX:
                problems.append(text)

    async def _perform(self, request: wire.Action) -> object:
        match request:
            case wire.Select():
                return await self._select(request.selector)
            case wire.WaitUntilReady():
                if (claim := await self._system.wait_until_ready()).status != "held":
                    raise ChaosError(claim.summary)
            case wire.Check():
                return await self._check()
            case wire.Files():
                return self._driver.files
            case wire.Inject():
                return await self._inject(self._parse_step(request.step))
            case wire.Heal():
                await self._heal([request.fault] if request.fault else list(self._endings))
            case wire.Mark():
                self._mark(request.step, request.status, request.text)
            case wire.Locate():
                return await self._locate(self._allocation(request.member))
            case _:
                return await self._relay(request)
        return None

    async def _relay(self, request: wire.Connect | wire.Send | wire.Receive | wire.Close) -> object:
        match request:
            case wire.Connect():
                via = "" if request.via == wire.FROM_NODE else self._allocation(request.via)
                tunnel = await self._workloads.dial(self._allocation(request.member), request.port, via)
                number = next(self._connection_numbers)
                self._tunnels[number] = tunnel, via
                self._sources.add(via)
                if via and RELAY_NOTE not in self._system.notes:
                    self._system.notes.append(RELAY_NOTE)
                return number
            case _ if request.connection not in self._tunnels:
                raise ConnectionResetError
            case wire.Send():
                await self._tunnels[request.connection][0].send_bytes(request.data)
            case wire.Receive():
                return await self._tunnels[request.connection][0].receive()
            case wire.Close():
                await _close(self._tunnels.pop(request.connection)[0])
        return None

    def _allocation(self, member: str) -> str:
        """Return the ID of ``job:NAME/INDEX``, which is always in the run's own namespace."""
        return f"{self._run}/{member.removeprefix('job:').replace('/', '.')}"

    async def _locate(self, allocation: str) -> str:
        await self._system.wait_for_port(allocation)
        for member in await self._workloads.allocations():
            if member.id == allocation and (member.address or member.state in ("running", "paused")):
                return member.address
        raise ChaosError(f"{member_name(allocation)} has no address yet", hint="wait until the system is ready")

    async def _select(self, selector: str) -> list[str]:
        watcher = self._system.members
        await watcher.refresh(probe=False)
        members = [member for member in watcher.members if selector and member.address == selector]
        if not members:
            terms = terms_of(selector)
            if len(job_selectors(terms)) < len(terms) or any(term.count(":") > 1 for term in terms):
                jobs = ", ".join(f"job:{member_name(job)}" for job in self._system.jobs)
                raise ScenarioInvalid(f"{selector!r} selects no member of the system", hint=f"it has {jobs}")
            check_selector(selector, "the test")
            qualified = in_namespace(selector, self._run)
            await watcher.wait_for([qualified])
            members = list(watcher.select(qualified, self._rng))
        names = [member_name(member.id).rpartition(".") for member in members]
        return [f"job:{job}/{index}" for job, index in sorted((job, int(index)) for job, _, index in names)]

    def _parse_step(self, fields: dict[str, Any]) -> Step:
        if timing := _TIMING_FIELDS.intersection(fields):
            hint = "it begins at once, and lasts until it is healed or `for` has passed"
            raise ScenarioInvalid(f"a test's fault takes no `{min(timing)}`", hint=hint)
        step = convert(fields | {"t": "0s"}, Step, "invalid fault")
        if step.file:
            step = replace(step, file=os.path.abspath(step.file))
        check_added_step(self._scenario, step, [member_name(job) for job in self._system.jobs], "the test")
        if step.for_ is not None and not step.for_ms:
            raise ScenarioInvalid("a fault's `for` must be at least 1ms")
        # Under sudo, the test has fewer rights than this process, and must not reach the cluster's other jobs.
        if foreign := [term.text for term in job_selectors(step.selectors) if term.text.count(":") > 1]:
            raise ScenarioInvalid(f"a test's faults act only on its own system, and not on {foreign[0]}")
        self._check_prepared(step)
        step = step.map_selectors(lambda selector: in_namespace(selector, self._run))
        self._check_reaches_relay(step)
        return step

    def _check_prepared(self, step: Step) -> None:
        if any((step.fault, step.file) == (prepared.fault, prepared.file) for prepared in self._scenario.at):
            return
        if step.file or (step.workloads_only and step.definition.on_disks):
            keyword = f"updates=[{step.file!r}]" if step.file else f"disk_faults={{{step.fault!r}: {step.target!r}}}"
            hint = f"deploy it with {keyword}"
            if self._driver.network_fd is not None:
                hint = f"pass --prepare '{step.fault}={step.file or step.target}' to `skerry chaos exec`"
            raise ScenarioInvalid(f"{step.fault} must be prepared before the system starts", hint=hint)

    def _check_reaches_relay(self, step: Step) -> None:
        """Refuse a fault on a member that would miss the test, because the test only borrows that member's address."""
        terms = job_selectors([step.target or ""])
        targets = [member for member in self._system.members.members if any(term.matches(member) for term in terms)]
        is_relayed = self._driver.network_fd is None
        if isinstance(step.definition, DnsFault) and is_relayed and any(member.is_test for member in targets):
            message = f"{step.fault} cannot reach the test, which uses this machine's DNS"
            raise ScenarioInvalid(message, hint="run it with `skerry chaos exec`")
        effect = step.definition.effect()
        sources = {via for _, via in self._tunnels.values()} if effect.is_down or effect.paused else set()
        for member in targets:
            if member.id in sources and not member.is_test:
                message = f"{step.fault} cannot reach the test's connections that come via {member_name(member.id)}"
                raise ScenarioInvalid(message, hint=f"close them first, or use a network fault on job:{TEST_JOB}")

    async def _inject(self, step: Step) -> str:
        number = next(self._fault_numbers)
        if number > FAULTS_MAX:
            raise ScenarioInvalid(f"a run can have at most {FAULTS_MAX} faults", hint="split the suite")
        # No step of a scenario can have this ID.
        fault = ScheduledFault.of(f"test_{number}", step)
        try:
            await self._engine.check([fault])
            description = await self._engine.inject(fault)
            if fault.id not in self._engine.proofs:
                raise ChaosError(description, hint="remove keep_majority from the scenario")
            self._announce(description, self._engine.proofs[fault.id].injecting_s)
            if step.run:
                await self._engine.wait_for_activity(fault.id)
            elif step.workloads_only and step.definition.effect().is_down:
                await self._wait_until_down(self._engine.proofs[fault.id].stopped)
        except (SkerryError, ConnectionError):
            await self._engine.heal(fault.id)  # it may have taken effect in part, and other tests may follow
            raise
        is_ending = asyncio.Event()
        self._endings[fault.id] = is_ending, self._tasks.create_task(self._end(fault.id, is_ending, step.for_ms))
        return fault.id

    async def _wait_until_down(self, targets: tuple[str, ...]) -> None:
        """A member may go on serving during its grace period."""

        async def are_down() -> bool:
            members = await self._workloads.allocations()
            return not any(member.id in targets and member.state == "running" for member in members)

        if not await until(are_down, STOP_TIMEOUT_S):
            message = f"{', '.join(targets)} did not stop within {STOP_TIMEOUT_S:g} s"
            raise ChaosError(message, hint="lower terminationGracePeriodSeconds, or use the fault kill")

    async def _heal(self, faults: list[str]) -> None:
        if unknown := [fault for fault in faults if fault not in self._endings]:
            raise ScenarioInvalid(f"the test has no fault {unknown[0]!r}", hint="pass the result of `inject`")
        for fault in faults:
            self._endings[fault][0].set()
        for fault in faults:
            if error := await asyncio.shield(self._endings[fault][1]):
                raise ChaosError(error)

    async def _end(self, fault: str, is_ending: asyncio.Event, for_ms: int) -> str:
        """Heal a fault on request or after its time. Return why that failed, or ""."""
        await is_set_within(is_ending, for_ms / 1000 or DURATION_S_MAX)
        try:
            await self._engine.wait_for_activity(fault)
            if not await self._engine.heal(fault):
                raise ChaosError("a fault ended early, because a test command stopped the faults")
            proof = self._engine.proofs[fault]
            await proof.confirm_starts(self._workloads)
            await self._system.members.refresh(probe=False)  # or the next fault could hide a restart
        except (SkerryError, OSError) as error:
            self._add_problem(f"a fault could not be healed: {error}")  # the test may never ask
            return str(error) or "the connection broke"
        self._announce(proof.ending, proof.healed_s)
        return ""

    async def _check(self) -> wire.Findings:
        async with self._checking:
            proofs = self._engine.proofs
            ended = [id for id in self._endings if proofs[id].healed and id not in self._checked_faults]
            self._checked_faults.update(ended)
            # Tests between two scheduled faults must not wait. The last check watches the system after those too.
            healed_s = max((proofs[id].healed_s for id in (proofs if self._finish else ended)), default=0)
            claims = await self._system.check(healed_s, has_faults=bool(self._engine.active_ids))
            claims.append(validity_claim(EXERCISED, "", [proofs[id].problem for id in ended if proofs[id].problem]))
            claims.append(validity_claim(TEST, "", self._unchecked_problems))
            self._unchecked_problems = []
        failures = {
            claim.name: hide(self._short("\n  ".join((claim.reason, *claim.evidence))))
            for claim in claims
            if claim.status != "held" and not is_waived(claim.name, self._scenario.expect.waive)
        }
        return wire.Findings(failures, list(filter(None, (self._warning(proofs[id]) for id in ended))))

    def _mark(self, step: int, status: str, text: str) -> None:
        self._marks += 1
        if self._marks <= MARKS_MAX or step == _WHOLE_TEST:
            self._tracer.emit("test-step", run=self._run, step=step, status=status, text=text)
        elif self._marks == MARKS_MAX + 1:
            self._system.notes.append(f"the timeline shows only the first {MARKS_MAX // 2} steps of the test")

    def _announce(self, text: str, at_s: float) -> None:
        self._say(Detail(f"{at_s - self._began_s:.2f} s: {text}"))


async def _close(tunnel: Channel) -> None:
    with contextlib.suppress(TimeoutError):  # the close waits behind data that a paused member does not read
        await asyncio.wait_for(tunnel.close(), REQUEST_TIMEOUT_S)

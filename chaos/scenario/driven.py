"""Let a test in another process take the place of a scenario's schedule. See `chaos.scenario.driver_protocol`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from random import Random
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from chaos.backends.protocols import Backend
from chaos.backends.workloads import REQUEST_TIMEOUT_S, STOP_TIMEOUT_S
from chaos.cluster_status import until
from chaos.errors import ChaosError, ScenarioInvalid
from chaos.faults.engine import Engine
from chaos.faults.parameters import DURATION_S_MAX
from chaos.faults.selectors import check_selector, in_namespace, job_selectors, terms_of
from chaos.faults.steps import ScheduledFault, Step
from chaos.redaction import hide
from chaos.scenario import driver_protocol as wire
from chaos.scenario.mistakes import convert
from chaos.scenario.schema import STEPS_MAX, Scenario, check_added_step
from chaos.system.experiment import SystemExperiment
from chaos.trace.events import Trace
from chaos.trace.members import member_name
from chaos.verdict.claims import Claim
from chaos.verdict.stalls import now_s
from cluster.errors import SkerryError
from cluster.net.interfaces import Channel

TEST: Final = "test"
"""The claim that the test's own assertions held."""
REQUESTS_MAX: Final = 4096
"""How many requests are handled at a time. Each connection needs up to three."""
MARKS_MAX: Final = 20_000
EVIDENCE_LINES_MAX: Final = 12
_WHOLE_TEST: Final = 0
"""The number of the step that spans the test."""
_TIMING_FIELDS: Final = frozenset({"t", "for", "on", "within", "id", "heal", "search"})


class DrivenTest:
    """Carry out a driver's requests.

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
        self._fault_numbers = itertools.count(1)
        self._tunnels: dict[int, Channel] = {}
        self._marks = 0
        self._began_s = 0.0
        self._finish: wire.Finish | None = None

    def claim(self, trace: Trace) -> Claim:
        """Return the claim that the test passed."""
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

    async def run(self) -> None:
        """Serve the driver until its test ends. The caller heals the faults that are left."""
        self._began_s = now_s()
        self._mark(_WHOLE_TEST, "began", self._driver.test)
        try:
            async with asyncio.timeout(DURATION_S_MAX), self._driver.connected() as (read_line, write_line):
                await self._serve(read_line, write_line)
        except TimeoutError:
            self.problems.append(f"the test took longer than {DURATION_S_MAX:g} s")
        finally:
            await asyncio.gather(*map(_close, self._tunnels.values()))
        if self._finish is not None:
            self._mark(_WHOLE_TEST, "failed" if self._finish.failure else "ok", self._driver.test)

    async def _serve(self, read_line: wire.ReadLine, write_line: wire.WriteLine) -> None:
        handlers: set[asyncio.Task[None]] = set()

        async def respond(request: wire.Action) -> None:
            await write_line(msgspec.json.encode(await self._response_to(request)))

        await write_line(msgspec.json.encode(wire.Response(0)))
        async with asyncio.TaskGroup() as tasks:
            while request := await self._next_action(read_line):
                if len(handlers) >= REQUESTS_MAX:
                    self.problems.append(f"the test had more than {REQUESTS_MAX} requests open")
                    break
                handler = tasks.create_task(respond(request))
                handlers.add(handler)
                handler.add_done_callback(handlers.discard)
            for handler in handlers:
                handler.cancel()

    async def _next_action(self, read_line: wire.ReadLine) -> wire.Action | None:
        """Return None once the test has finished, or cannot go on."""
        request: wire.Action | wire.Finish | None
        try:
            line = await read_line()
            request = msgspec.json.decode(line, type=wire.Action | wire.Finish) if line else None
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            self.problems.append(f"the test sent an invalid request: {error}")
            return None
        if isinstance(request, wire.Finish):
            self._finish = request
            return None
        return request

    async def _response_to(self, request: wire.Action) -> wire.Response:
        try:
            return wire.Response(request.id, await self._perform(request))
        except SkerryError as error:
            # A test may poll for a role during an election.
            if not isinstance(request, wire.Select) and len(self.problems) < EVIDENCE_LINES_MAX:
                self.problems.append(error.message)
            hint = f"\nhint: {error.hint}" if error.hint else ""
            return wire.Response(request.id, error=hide(error.message + hint))
        except ConnectionError as error:
            if isinstance(request, wire.Inject | wire.Heal):
                self.problems.append(f"a fault could not be injected or healed: {error}")
            return wire.Response(request.id, error=str(error) or "the connection broke")

    async def _perform(self, request: wire.Action) -> object:
        match request:
            case wire.Select():
                return await self._select(request.selector)
            case wire.WaitUntilReady():
                return hide(await self._system.wait_until_ready())
            case wire.Inject():
                return await self._inject(self._parse_step(request.step))
            case wire.Heal():
                await self._heal(request.fault)
            case wire.Mark():
                self._mark(request.step, request.status, request.text)
            case wire.Connect():
                member, via = self._allocation(request.member), request.via and self._allocation(request.via)
                self._tunnels[request.id] = await self._workloads.dial(member, request.port, via)
                return request.id
            case _ if request.connection not in self._tunnels:
                raise ConnectionResetError
            case wire.Send():
                await self._tunnels[request.connection].send_bytes(request.data)
            case wire.Receive():
                return await self._tunnels[request.connection].receive()
            case wire.Close():
                await _close(self._tunnels.pop(request.connection))
        return None

    def _allocation(self, member: str) -> str:
        """Return the ID of ``job:NAME/INDEX``, which is always in the run's own namespace."""
        return f"{self._run}/{member.removeprefix('job:').replace('/', '.')}"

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
            raise ScenarioInvalid(f"a test's fault takes no `{min(timing)}`", hint="it lasts as long as its block")
        step = convert(fields | {"t": "0s"}, Step, "invalid fault")
        check_added_step(self._scenario, step, [member_name(job) for job in self._system.jobs], "the test")
        if not any((step.fault, step.file) == (prepared.fault, prepared.file) for prepared in self._scenario.at):
            message = f"{step.fault} must be prepared before the system starts"
            if step.file:
                raise ScenarioInvalid(message, hint=f"deploy it with updates=[{step.file!r}]")
            if step.workloads_only and step.definition.on_disks:
                raise ScenarioInvalid(message, hint=f"deploy it with disk_faults={{{step.fault!r}: {step.target!r}}}")
        return step.map_selectors(lambda selector: in_namespace(selector, self._run))

    async def _inject(self, step: Step) -> str:
        number = next(self._fault_numbers)
        if number > STEPS_MAX:
            raise ScenarioInvalid(f"a test can inject at most {STEPS_MAX} faults", hint="split the test")
        fault = ScheduledFault.of(f"f{number}", replace(step, t=f"{now_s() - self._began_s:.1f}s"))
        await self._engine.check([fault])
        description = await self._engine.inject(fault)
        proof = self._engine.proofs.get(fault.id)  # a skipped fault has none
        self._announce(description, proof.injecting_s if proof else now_s())
        if step.run:
            await self._engine.wait_for_activity(fault.id)
        elif step.workloads_only and step.definition.effect().is_down:
            await self._wait_until_down(self._engine.proofs[fault.id].stopped)
        return fault.id

    async def _wait_until_down(self, targets: tuple[str, ...]) -> None:
        """A member may go on serving during its grace period."""

        async def are_down() -> bool:
            members = await self._workloads.allocations()
            return not any(member.id in targets and member.state == "running" for member in members)

        if not await until(are_down, STOP_TIMEOUT_S):
            message = f"{', '.join(targets)} did not stop within {STOP_TIMEOUT_S:g} s"
            raise ChaosError(message, hint="lower terminationGracePeriodSeconds, or use the fault kill")

    async def _heal(self, fault: str) -> None:
        await self._engine.wait_for_activity(fault)
        if await self._engine.heal(fault):
            proof = self._engine.proofs[fault]
            await proof.confirm_starts(self._workloads)
            await self._system.members.refresh(probe=False)  # or the next fault could hide a restart
            self._announce(proof.ending, proof.healed_s)
        else:
            raise ChaosError("a fault ended before its block", hint="do not let a test command stop the faults")

    def _mark(self, step: int, status: str, text: str) -> None:
        self._marks += 1
        if self._marks <= MARKS_MAX or step == _WHOLE_TEST:
            self._tracer.emit("test-step", run=self._run, step=step, status=status, text=text)
        elif self._marks == MARKS_MAX + 1:
            self._system.notes.append(f"the timeline shows only the first {MARKS_MAX // 2} steps of the test")

    def _announce(self, text: str, at_s: float) -> None:
        self._say(f"{at_s - self._began_s:.2f} s: {text}")


async def _close(tunnel: Channel) -> None:
    with contextlib.suppress(TimeoutError):  # the close waits behind data that a paused member does not read
        await asyncio.wait_for(tunnel.close(), REQUEST_TIMEOUT_S)

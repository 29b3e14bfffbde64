"""Carry out a `command` or an `apply` in a task of its own, so that the rest of the schedule does not wait for it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, Protocol

from msgspec import Struct

from agents.faults.protocol import FAULT_VARIABLE
from chaos.backends.protocols import NoResponse, NotSent, Program, Workloads
from chaos.errors import ChaosError
from chaos.faults.admin import Apply, Command, shorten
from chaos.faults.resolution import ResolvedFault
from chaos.redaction import hide_bytes
from chaos.trace.members import member_name

OUTPUT_BYTES_MAX: Final = 2000
OUTPUT_SHOWN_MAX: Final = 200
POLL_S: Final = 0.2
START_WAIT_S: Final = 5.0
"""The longest time for which the schedule waits for a command's shell to start."""
EXIT_WAIT_S: Final = 3.0
"""How long after the end of a command its node may still list the allocation that ended with it."""

_NOT_STARTED_CODE: Final = 127
_KILLED_CODE: Final = 137
_WRAPPER: Final = 'echo; exec sh -c "$0" </dev/null >&2'
"""The empty line proves the start. All output goes to standard error, of which a `Program` keeps only the end."""

Part = Literal["run", "undo", "apply"]
Status = Literal["ok", "failed", "unfinished"]


class Outcome(Struct, frozen=True):
    """How a part of a step ended. See `cluster.trace_events.experiments.Admin` for the attributes."""

    part: Part
    status: Status
    text: str
    allocation: str = ""
    code: int | None = None
    output: str = ""
    lasted_ms: int = 0
    jobs: tuple[str, ...] = ()
    added: tuple[str, ...] = ()


class OtherFaults(Protocol):
    """What an activity must know about the rest of the schedule."""

    def during(self, since_s: float) -> list[ResolvedFault]:
        """Return the faults, other than updates, that were in effect at any time since this one of the event loop."""
        ...


class SystemChanges(Protocol):
    """The system under test, or else the load, as far as steps change it."""

    async def apply(self, file: str, others: OtherFaults, report: Callable[[Outcome], None]) -> None:
        """Apply a file, and return when the step has ended or has run out of time."""
        ...

    def expect_exits(self, allocations: Collection[str], *, for_good: bool) -> None:
        """Note that a command shuts these members down."""
        ...


class Activity:
    """The work of one step. It starts at once, and outlives a cancelled caller, so that no undo is cut short."""

    def __init__(
        self,
        name: str,
        fault: ResolvedFault,
        workloads: Workloads | None,
        system: SystemChanges | None,
        others: OtherFaults,
        report: Callable[[Outcome], None],
    ) -> None:
        self._name = name
        self._fault = fault
        self._workloads = workloads
        self._others = others
        self._report = report
        self._executions: list[_Execution] = []
        self._ending: asyncio.Task[None] | None = None
        definition = fault.definition
        if isinstance(definition, Command):
            self._executions = [_Execution("run", definition.run, allocation) for allocation in fault.nodes]
            if system is not None:
                system.expect_exits(fault.exits, for_good=False)
                system.expect_exits(fault.removes, for_good=True)
            self._work = asyncio.create_task(self._execute_all(self._executions, definition))
        else:
            assert isinstance(definition, Apply), "there are two kinds of activity"
            assert system is not None, "the engine refuses an apply without a system"
            self._work = asyncio.create_task(system.apply(definition.file, others, report))

    async def wait_for_start(self) -> None:
        """Wait until the commands run or are held up, so that a fault which is due just after them meets them."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_WAIT_S):
                for execution in self._executions:
                    await execution.tried.wait()

    async def wait(self) -> None:
        """Wait until the commands have exited, or the rollout has ended."""
        await asyncio.wait([self._work])

    async def end(self) -> None:
        """Abort the work if it is not done, and run the undo command once."""
        if self._ending is None:
            self._ending = asyncio.create_task(self._abort_and_undo())
        await asyncio.shield(self._ending)

    async def _abort_and_undo(self) -> None:
        definition = self._fault.definition
        if self._work.cancel():
            await self.wait()
            part: Part = "run" if isinstance(definition, Command) else "apply"
            self._report(Outcome(part, "failed", f"{self._fault.description} was aborted"))
        if isinstance(definition, Command) and definition.undo:
            # A command that failed may have done half of its work.
            reached = [execution.allocation for execution in self._executions if execution.program is not None]
            await self._execute_all([_Execution("undo", definition.undo, name) for name in reached], definition)
        if not self._work.cancelled():
            self._work.result()

    async def _execute_all(self, executions: Sequence[_Execution], command: Command) -> None:
        async with asyncio.TaskGroup() as tasks:
            for execution in executions:
                tasks.create_task(self._execute(execution, command.timeout_ms / 1000))

    async def _execute(self, execution: _Execution, timeout_s: float) -> None:
        assert self._workloads is not None, "the engine refuses a command without real workloads"
        remaining_s = timeout_s
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(execution.run(self._workloads, self._name))
            while remaining_s > 0 and not running.done():
                polled_s = _now_s()
                # A rounding error may remain, which is too short to advance the clock.
                await asyncio.wait([running], timeout=min(POLL_S, max(remaining_s, 0.001)))
                # Another fault may hold the allocation, or a peer that the command needs.
                if all(fault.is_admin for fault in self._others.during(polled_s)):
                    remaining_s -= _now_s() - polled_s
            if running.cancel():
                self._report(execution.timed_out(timeout_s))
                return
        code = execution.program.code if execution.program else None
        if code == 0:
            self._report(execution.outcome("ok", "exited with 0"))
        elif cause := await self._planned_interruption(execution, code):
            self._report(execution.outcome("ok", f"was interrupted by {cause}"))
        else:
            how = f"has an unknown outcome ({execution.error})" if code is None else f"exited with {code}"
            self._report(execution.outcome("failed", how))

    async def _planned_interruption(self, execution: _Execution, code: int | None) -> str:
        """Name the end of the command's own allocation, if the scenario asked for that end. Otherwise return ""."""
        allocation = execution.allocation
        if execution.started_s is None:
            return ""
        # An undo that a fault has cut short leaves the system in a state from which it need not recover.
        for fault in self._others.during(execution.started_s) if execution.part == "run" else ():
            is_hit = allocation in fault.nodes and fault.definition.effect().is_down
            if is_hit and await self._has_exited(execution):
                return f"the {fault.definition.name} fault"
        is_expected = allocation in self._fault.disabled and code in (None, _KILLED_CODE)
        return "the member's exit" if is_expected and await self._has_exited(execution) else ""

    async def _has_exited(self, execution: _Execution) -> bool:
        assert self._workloads is not None, "the command has run"
        deadline_s = _now_s() + EXIT_WAIT_S
        while await _incarnation(self._workloads, execution.allocation) == execution.incarnation:
            if _now_s() > deadline_s:
                return False
            await asyncio.sleep(POLL_S)
        return True


@dataclass
class _Execution:
    """One command in one allocation. `program` is set once the command may have started."""

    part: Part
    command: str
    allocation: str
    program: Program | None = None
    incarnation: tuple[int, int] | None = None
    started_s: float | None = None
    ended_s: float | None = None
    error: str = "no response"
    tried: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self, workloads: Workloads, fault: str) -> None:
        """Wait until the allocation runs, and run the command there at most once."""
        while True:
            try:
                await self._try(workloads, fault)
                break
            except (NotSent, ChaosError) as error:
                self.error = str(error)
            except NoResponse as error:
                self.error = error.code
                break
            finally:
                self.tried.set()
            await asyncio.sleep(POLL_S)
        self.ended_s = _now_s()

    async def _try(self, workloads: Workloads, fault: str) -> None:
        self.incarnation = await _incarnation(workloads, self.allocation)
        command = ("sh", "-c", _WRAPPER, self.command)
        async with workloads.open(self.allocation, command, {FAULT_VARIABLE: fault}) as program:
            self.program = program
            if not await program.readline():
                if program.code != _NOT_STARTED_CODE:
                    return
                self.program = None
                raise NotSent(_last_words(program.stderr) or "its shell did not start")
            self.started_s = _now_s()
            self.tried.set()
            while await program.readline():
                pass

    def timed_out(self, timeout_s: float) -> Outcome:
        if self.started_s is None:
            return self.outcome("failed", f"did not start within {timeout_s:g} s: {self.error}")
        return self.outcome("failed", "reached the step's timeout, and was killed")

    def outcome(self, status: Status, how: str) -> Outcome:
        noun = "undo command" if self.part == "undo" else "command"
        text = f"the {noun} `{shorten(self.command)}` in {member_name(self.allocation)} {how}"
        if self.program is None or self.started_s is None:
            return Outcome(self.part, status, text, self.allocation)
        output = hide_bytes(self.program.stderr)[-OUTPUT_BYTES_MAX:]
        lasted_s = (self.ended_s or _now_s()) - self.started_s
        text += f" after {lasted_s:.2f} s"
        text += f": {_last_words(output)}" if output.strip() else ""
        code, decoded = self.program.code, output.decode(errors="replace")
        return Outcome(self.part, status, text, self.allocation, code, decoded, round(1000 * lasted_s))


def _last_words(output: bytes) -> str:
    line = " ".join(hide_bytes(output).decode(errors="replace").split())
    shown = line if len(line) <= OUTPUT_SHOWN_MAX else f"...{line[-OUTPUT_SHOWN_MAX:]}"
    return "".join(character if character.isprintable() else "?" for character in shown)


async def _incarnation(workloads: Workloads, allocation: str) -> tuple[int, int] | None:
    alive = (member for member in await workloads.allocations() if member.state in ("running", "paused"))
    return next((member.incarnation for member in alive if member.id == allocation), None)


def _now_s() -> float:
    return asyncio.get_running_loop().time()

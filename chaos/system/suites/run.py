"""Schedule the test commands of one run: setup, then drivers during the faults, and then the checks."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from random import Random
from typing import Final

from msgspec.structs import replace

from chaos.backends.protocols import Emitter, Workloads
from chaos.errors import ScenarioInvalid
from chaos.faults.parameters import parse_seconds
from chaos.progress import Detail
from chaos.system.connections import excerpt
from chaos.system.schema import Suite
from chaos.system.suites import templates
from chaos.system.suites.commands import CommandRunner
from chaos.system.suites.templates import FINALLY, PARALLEL, SERIAL, SINGLETON, Plan, template_of, with_prefix
from chaos.system.waiting import announcing_wait, is_set_within
from chaos.trace.members import member_name
from chaos.verdict.claims import Claim, validity_claim
from chaos.verdict.stalls import now_s
from scheduler.jobspec.compose.project import listed

SUITE: Final = "suite"
"""The claim that the drivers ran and the checks finished."""
LIST_TIMEOUT_S: Final = 30.0
PAUSE_S: Final = (0.05, 0.3)
"""The range of the pause after a command. It bounds the trace, and varies how the commands interleave."""
PARALLEL_PHASE_S: Final = (1.0, 4.0)
"""The range of the time for which parallel drivers start, before the serial ones get a turn."""
ANYTIME_CONCURRENCY: Final = 2


class SuiteRun:
    """One run of a test template. Call `start`, `drive` and `finish` in this order."""

    def __init__(
        self, suite: Suite, seed: int, workloads: Workloads, tracer: Emitter, run: str, say: Callable[[str], None]
    ) -> None:
        self.settings = suite
        self.runner = CommandRunner(workloads, tracer, run)
        self._seed = seed
        self._workloads = workloads
        self._say = say
        self._rng = Random(f"suite:{seed}")  # noqa: S311
        self._plan = Plan()
        self._hosts: dict[str, list[str]] = {}
        """The allocations that have each command."""
        self._strays: set[str] = set()
        """The programs in the templates that are neither commands nor helpers."""
        self._running = Counter[str]()
        self._tasks: list[asyncio.Task[None]] = []
        self._problems: list[str] = []
        self._has_ended = False

    async def start(self, allocations: Iterable[str]) -> bool:
        """Find the commands in these members, and run the setup. Return whether the drivers can start."""
        for allocation in sorted(allocations):
            await self._discover(allocation)
        if len(self._hosts) + len(self._strays) > templates.COMMANDS_MAX:
            self._problems.append(f"the suite has more than {templates.COMMANDS_MAX} commands")
        if self._problems:
            return False
        # The rest still runs, and may find a bug. But a pass would vouch for a check that its author expects to run.
        for path in sorted(self._strays):
            if prefix := templates.intended_prefix(path):
                self._problems.append(f"{path} is not a test command; did you mean {prefix}? If not, add helper_")
                self._say(self._problems[-1])
        try:
            self._plan = templates.choose_plan(self._hosts, self.settings, self._seed)
        except ScenarioInvalid as error:
            self._problems.append(f"{error.message}; {error.hint}")
            return False
        self._say(f"using the test template {self._plan.template}")
        return await self._run_each(self._plan.first) and not self.runner.failures and not self.runner.lost

    async def _discover(self, allocation: str) -> None:
        member = member_name(allocation)
        try:
            done = await self._workloads.run(allocation, ("sh", "-c", templates.LIST_SCRIPT), timeout_s=LIST_TIMEOUT_S)
            failure = excerpt(done.stderr) if done.code else ""
        except ConnectionError as error:
            failure = str(error)
        if failure:
            states = {listed.id: listed.state for listed in await self._workloads.allocations()}
            if states.get(allocation, "exited") != "exited":  # a one-off task may have just completed
                self._problems.append(f"the test commands in {member} could not be listed: {failure}")
            return
        commands, strays = templates.parse_listing(done.stdout)
        self._strays.update(path for path in strays if self.settings.template in ("", template_of(path)))
        for command, is_runnable in commands.items():
            if is_runnable:
                self._hosts.setdefault(command, []).append(allocation)
            elif self.settings.template in ("", template_of(command)):
                self._problems.append(f"the user of {member} cannot execute {command}; use chmod +x")

    async def drive(self, tasks: asyncio.TaskGroup, stop: asyncio.Event) -> None:
        """Start drivers and ``anytime_`` commands until `stop` is set. Those that still run then stay in `tasks`."""
        plan = self._plan
        drivers = tasks.create_task(self._run_drivers(stop))
        anytime = self._repeat(plan.anytime, min(ANYTIME_CONCURRENCY, len(plan.anytime)), stop.is_set)
        self._tasks = [drivers, tasks.create_task(anytime)]
        await stop.wait()
        if plan.checks and not with_prefix(plan.checks, FINALLY):
            drivers.cancel()

    async def _run_drivers(self, stop: asyncio.Event) -> None:
        drivers, concurrency = self._plan.drivers, self.settings.concurrency
        parallel, serial = with_prefix(drivers, PARALLEL), with_prefix(drivers, SERIAL)
        if with_prefix(drivers, SINGLETON):
            await self._run_once(drivers[0])
        elif parallel and serial:
            # Either kind may begin, because one long driver can take up the whole run.
            is_serial = self._rng.choice((False, True))
            while not await is_set_within(stop, PAUSE_S[0]):
                await (self._run_next(serial) if is_serial else self._run_parallel_phase(parallel, stop))
                is_serial = not is_serial
        elif drivers:
            await self._repeat(drivers, concurrency if parallel else 1, stop.is_set)

    async def _run_parallel_phase(self, drivers: Sequence[str], stop: asyncio.Event) -> None:
        end_s = now_s() + self._rng.uniform(*PARALLEL_PHASE_S)
        await self._repeat(drivers, self.settings.concurrency, lambda: stop.is_set() or now_s() >= end_s)

    async def _repeat(self, commands: Sequence[str], concurrency: int, is_over: Callable[[], bool]) -> None:
        async def work() -> None:
            while not is_over():
                await self._run_next(commands)
                await asyncio.sleep(self._rng.uniform(*PAUSE_S))

        async with asyncio.TaskGroup() as workers:
            for _ in range(concurrency):
                workers.create_task(work())

    async def _run_next(self, commands: Sequence[str]) -> bool:
        """Run one of the commands, and return whether it started."""
        # With a plain random choice, copies of the longest command would soon occupy every worker.
        shuffled = self._rng.sample(commands, len(commands))
        command = min(shuffled, key=lambda name: (self._running[name], name in self.runner.started))
        self._running[command] += 1
        try:
            return await self.runner.execute(command, self._rng.choice(self._hosts[command]))
        finally:
            self._running[command] -= 1

    async def _run_once(self, command: str) -> None:
        while not await self._run_next([command]):  # noqa: ASYNC110  its member is down
            await asyncio.sleep(PAUSE_S[1])

    async def _run_each(self, commands: Sequence[str]) -> bool:
        for command in commands:
            self._say(Detail(f"running {command}"))
            if not await self._in_time(self._run_once(command), [command]):
                return False
        return True

    async def _in_time(self, work: Awaitable[object], commands: Sequence[str]) -> bool:
        """Wait for commands. The format sets no time limit, so a command that exceeds ours is not a violation."""
        awaited = listed(commands or ["a driver"])
        try:
            with announcing_wait(self._say, f"{awaited}, for up to {self.settings.timeout} (suite.timeout)"):
                await asyncio.wait_for(work, parse_seconds(self.settings.timeout, "suite.timeout"))
        except TimeoutError:
            late = listed(sorted(+self._running) or commands or ["a driver"])
            self._problems.append(f"{late} did not finish within {self.settings.timeout} (suite.timeout)")
            return False
        return True

    async def finish(self, *, is_ready: bool) -> None:
        """Wait for the running commands and run the checks, unless the system has not become ready again."""
        running = sorted(+self._running)
        have_finished = is_ready and await self._in_time(asyncio.wait(self._tasks), running)
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        if not is_ready:
            return
        plan, runner = self._plan, self.runner
        killed = [driver for driver in plan.drivers if driver in runner.killed]
        checks = plan.checks
        if with_prefix(checks, FINALLY) and (killed or runner.lost or not have_finished):
            checks = plan.checks_after_kill
        if killed and plan.checks and not checks:
            self._problems.append(
                f"{plan.checks[0]} could not run, because {runner.killed[killed[0]]} ended {killed[0]}; "
                "aim the fault at other members"
            )
        await self._run_each(checks)
        self._has_ended = True

    def coverage(self) -> dict[str, int]:
        """Return how often each command ran, among those that some seed would choose."""
        usable = templates.usable_templates(self._hosts, self.settings) if self._plan.template else []
        return {name: self.runner.started[name] for name in sorted(self._hosts) if template_of(name) in usable}

    def unexercised(self) -> list[str]:
        """Say if the faults missed the load. One fault may follow it, to test what the drivers have stored."""
        if self.runner.met_fault.intersection(self._plan.drivers or self._plan.anytime):
            return []
        return ["no driver ran during a fault; start the faults earlier, or make them longer"]

    def claims(self) -> list[Claim]:
        """Return the claims of the commands, and the claim that the run tested something."""
        plan, runner = self._plan, self.runner
        if not plan.template and not self._problems:
            return []  # the system did not start, and another claim says why
        problems = [*self._problems, *runner.lost.values()]
        load = plan.drivers or plan.anytime
        if not problems and not any(runner.started[command] for command in load):
            problems.append("no driver ran")
        if not problems and not self._has_ended:
            problems.append("the run ended before the suite's checks")
        if not problems and not any(runner.finished[name] for name in (*load, *plan.checks, *plan.checks_after_kill)):
            problems.append("every driver was killed, and no check followed")
        summary = f"ran {len(runner.started)} of {len(self._hosts)} commands, from the template {plan.template}"
        claim = validity_claim(SUITE, summary, problems)
        return [*runner.claims(), claim if problems or runner.failures else replace(claim, warnings=self._gaps())]

    def _gaps(self) -> tuple[str, ...]:
        unused = self._hosts.keys() - self.runner.started.keys()
        own = {command for command in unused if template_of(command) == self._plan.template}
        gaps = {
            "templates that did not run": set(map(template_of, unused - own)),
            "commands that did not run": own,
            "commands that never ran to their end": self.runner.started.keys() - self.runner.finished.keys(),
            "programs that were ignored, because they have neither a command's prefix nor helper_": self._strays,
        }
        return tuple(f"{label}: {', '.join(sorted(names))}" for label, names in gaps.items() if names)

"""Execute single test commands in the members, trace them, and judge their exit codes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

from agents.faults.protocol import COMMAND_PID_VARIABLE, STOP_FAULTS_PROGRAM
from chaos.backends.protocols import Emitter, NoResponse, NotSent, Program, Workloads
from chaos.faults.proof import Proof
from chaos.redaction import hide_bytes
from chaos.system.connections import STDERR_LENGTH_MAX, excerpt
from chaos.system.suites.templates import TEST_DIRECTORY
from chaos.trace.members import member_name
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import Claim
from chaos.verdict.stalls import now_s
from cluster.constant_functions import always_empty

LAST_LINES: Final = 15
KILLS_MAX: Final = 4
"""How many commands are killed at once. Each kill is a command too, and an agent limits those of one member."""

# All output goes to standard error, of which only the end is kept. That leaves the shell's own input and output for
# the requests of STOP_FAULTS_PROGRAM. The `exit` keeps the shell from replacing itself with the command.
_WRAPPER: Final = f"""\
[ ! -x {STOP_FAULTS_PROGRAM} ] || export ANTITHESIS_STOP_FAULTS={STOP_FAULTS_PROGRAM} {COMMAND_PID_VARIABLE}=$$
echo $$
(exec "$0" </dev/null >&2)
exit $?"""
# Closing a command kills only its process group, which `timeout` and `setsid` leave. This kills the descendants of
# the process $1, and the rest of their sessions. It stops them all first, so that none reports another one's death.
KILL_SCRIPT: Final = """\
found=" $1 " before=
kill -STOP "$1"
while [ "$found" != "$before" ]; do
    before=$found
    for file in /proc/[0-9]*/stat; do
        read -r status <"$file" || continue
        pid=${status%% *}
        set -- ${status##*) }
        parent=$2 session=$4
        case $found in
            *" $pid "*) ;;
            *" $parent "* | *" $session "*) kill -STOP "$pid"; found="$found$pid " ;;
        esac
    done
done
kill -KILL $found"""
_SECONDS: Final = re.compile(rb"[0-9]{1,9}(\.[0-9]*)?\n")
_STOPPED_CODES: Final = (None, 128 + signal.SIGKILL, 128 + signal.SIGTERM)


class CommandRunner:
    """The executions of a run's test commands.

    Attributes:
        proofs: Returns the faults so far.
        stop_faults: Heals all faults, and starts none for this many seconds.
        started, finished: How often each command began, and how often it exited by itself.
        killed: The commands that a fault killed, each with the fault's description.
        lost: The commands whose outcome is unknown for another reason, each with a description.
        met_fault: The commands that ran while a fault was in effect.
        failures: The violated claim of each command that has failed.
    """

    def __init__(self, workloads: Workloads, tracer: Emitter, run: str) -> None:
        self._workloads = workloads
        self._trace = partial(tracer.emit, "operation", run=run, key=None, value=None, time=None, test_command=True)
        self._numbers = itertools.count()
        self._kill_slots = asyncio.Semaphore(KILLS_MAX)
        self.proofs: Callable[[], Iterable[Proof]] = always_empty
        self.stop_faults: Callable[[float], Awaitable[bool]] | None = None
        self.started = Counter[str]()
        self.finished = Counter[str]()
        self.killed: dict[str, str] = {}
        self.lost: dict[str, str] = {}
        self.met_fault: set[str] = set()
        self.failures: dict[str, Claim] = {}

    async def execute(self, command: str, allocation: str) -> bool:
        """Run a command until it ends, or return False if it could not start. Cancelling this kills the command."""
        began_s = now_s()
        try:
            arguments = ("sh", "-c", _WRAPPER, f"{TEST_DIRECTORY}/{command}")
            async with self._workloads.open(allocation, arguments) as program:
                if not (pid := await program.readline()):
                    return False
                try:
                    await self._follow(program, command, allocation, began_s)
                except asyncio.CancelledError:
                    await self._kill(allocation, pid.decode(errors="replace").strip())
                    raise
        except NotSent:
            return False
        except NoResponse as error:
            if not self._was_killed(command, allocation, began_s, None):
                self.lost[command] = f"the outcome of {command} in {member_name(allocation)} is unknown: {error}"
        return True

    async def _kill(self, allocation: str, pid: str) -> None:
        with contextlib.suppress(NotSent, NoResponse):
            async with self._kill_slots:
                await self._workloads.run(allocation, ("sh", "-c", KILL_SCRIPT, "sh", pid))

    async def _follow(self, program: Program, command: str, allocation: str, began_s: float) -> None:
        trace = partial(self._trace, process=next(self._numbers), f=command, node=allocation)
        trace(type="invoke", error="")
        self.started[command] += 1
        outcome, error = "info", "disconnected"
        try:
            while request := await program.readline():
                is_quiet = self.stop_faults and _SECONDS.fullmatch(request) and await self.stop_faults(float(request))
                await program.write(b"0\n" if is_quiet else b"1\n")
            if program.code and self._was_killed(command, allocation, began_s, program.code):
                error = "killed by a fault"
                return
            self.finished[command] += 1
            outcome, error = ("fail", f"exited with {program.code}") if program.code else ("ok", "")
            if program.code:
                self.failures.setdefault(command, _failure(command, member_name(allocation), program))
        except asyncio.CancelledError:
            error = "stopped by Skerry"
            raise
        finally:
            if self._faults_since(began_s):
                self.met_fault.add(command)
            trace(type=outcome, error=error, stderr=excerpt(program.stderr, STDERR_LENGTH_MAX) if error else "")

    def _faults_since(self, since_s: float) -> list[Proof]:
        begun = (proof for proof in self.proofs() if proof.injecting_s)
        return [proof for proof in begun if not proof.healed or proof.healed_s >= since_s]

    def _was_killed(self, command: str, allocation: str, began_s: float, code: int | None) -> bool:
        """Return whether a fault ended the command, and record that."""
        for proof in self._faults_since(began_s):
            # A kill ends the processes one by one, so a script may still exit with any code when its child has died.
            is_target = allocation in proof.stopped and not proof.is_pause
            # An update, or a fault on a node, does not name the members that it stops.
            is_indirect = code in _STOPPED_CODES and (proof.is_admin or not proof.fault.workloads_only)
            if is_target or is_indirect:
                self.killed.setdefault(command, proof.description)
                return True
        return False

    def claims(self) -> list[Claim]:
        """Return a claim for each command that has exited by itself."""
        return [
            self.failures.get(command) or Claim(command, "safety", "held", f"exited with 0, {pluralise(count, 'time')}")
            for command, count in self.finished.items()
        ]


def _failure(command: str, member: str, program: Program) -> Claim:
    lines = [excerpt(line) for line in hide_bytes(program.stderr).splitlines() if line.strip()]
    summary = f"exited with {program.code} in {member}: {lines[-1] if lines else 'no output'}"
    evidence = tuple(lines[-LAST_LINES:]) if len(lines) > 1 else ()
    return Claim(command, "safety", "violated", summary, evidence, at_s=time.time(), member=member)

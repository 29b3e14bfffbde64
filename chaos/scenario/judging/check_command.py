"""Let the user's own command, ``expect.check``, judge a finished run."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from chaos.errors import RunDirectoryError
from chaos.history.formats import CLIENTS_FILE
from chaos.redaction import hide, private_history_file
from chaos.scenario.interruption import Interrupted, Interruption
from chaos.scenario.judging.evidence import CheckOutcome, read_evidence, write_evidence
from chaos.scenario.results import RunResult
from chaos.system.connections import excerpt
from chaos.verdict.claims import CHECK, COMPLETE_HISTORY, INTERRUPTED, STEPS, UNDISTURBED, Claim
from cluster.errors import FormatTooNew

TIMEOUT_S: Final = 60.0
_SCRIPT_ERRORS: Final = ("ImportError:", "ModuleNotFoundError:", "NameError:", "SyntaxError:", "IndentationError:")
"""Python also exits with 1 if the script itself is broken."""
_STACK_TRACE: Final = re.compile(rb'^(?:  File ".*", line \d+|[ \t]+at .*\.(?:[cm]?js|ts|java|clj):\d+)', re.MULTILINE)
"""A frame of an uncaught exception in Python, Node.js or Java, which all exit with 1."""
_OUTPUT_BYTES_KEPT: Final = 16 << 10


async def apply_check(
    result: RunResult, command: str, home: Path, directory: Path, interruption: Interruption | None = None
) -> RunResult:
    """Run the command in `home`, add its outcome to the evidence, and return `with_check`."""
    # After an early end it does not start: it would take a history without final reads for a loss.
    outcome = CheckOutcome(Claim(CHECK, "safety", "undecided", result.why_cut_short, is_cut_short=True))
    if not result.why_cut_short:
        try:
            with (interruption or Interruption()).cancelling():
                outcome = CheckOutcome(_claim(*await _run(command, home, directory)))
        except Interrupted:
            outcome = CheckOutcome(Claim(CHECK, "safety", "undecided", INTERRUPTED), is_interrupted=True)
    with contextlib.suppress(RunDirectoryError, FormatTooNew):  # a check may damage the evidence, but not the verdict
        write_evidence(directory, replace(read_evidence(directory), check=outcome))
    return with_check(result, outcome)


def with_check(result: RunResult, outcome: CheckOutcome) -> RunResult:
    """Return the result with the check's judgement. A check can only make a verdict worse."""
    claim = replace(outcome.claim, at_s=result.ended_s) if outcome.claim.status == "violated" else outcome.claim
    causes = (other for other in result.claims if other.name in (UNDISTURBED, COMPLETE_HISTORY, STEPS))
    disturbance = next((cause.summary for cause in causes if cause.status != "held"), "")
    result = replace(result, interrupted=result.interrupted or outcome.is_interrupted)
    return result.with_claims((claim.excused(disturbance), *result.claims))


def _claim(code: int | None, output: bytes) -> Claim:
    last_line = excerpt(output.rstrip().rpartition(b"\n")[2])
    if code == 0:
        claim = Claim(CHECK, "safety", "held", "the check passed" + (f": {last_line}" if output.strip() else ""))
    elif code == 1 and _STACK_TRACE.search(output) and b"AssertionError" not in output:
        claim = Claim(CHECK, "safety", "undecided", f"the check crashed: {last_line}")
    elif code == 1 and not last_line.startswith(_SCRIPT_ERRORS):
        claim = Claim(CHECK, "safety", "violated", f"the check failed: {last_line}")
    else:
        ending = f"did not finish within {TIMEOUT_S:g} s" if code is None else f"exited with {code}"
        claim = Claim(CHECK, "safety", "undecided", f"the check {ending}: {last_line}")
    return claim


async def _run(command: str, home: Path, directory: Path) -> tuple[int | None, bytes]:
    """Return the exit code, or None after a timeout, and the end of the output."""
    history = private_history_file() or directory / CLIENTS_FILE
    environment = os.environ | {"HISTORY": str(history), "RUN_DIRECTORY": str(directory)}
    if hide(command) != command:  # every user of the machine can read the shell's arguments
        environment["SKERRY_CHECK"] = command
        command = 'eval "$SKERRY_CHECK"'
    process = await asyncio.create_subprocess_shell(
        command,
        cwd=home,
        env=environment,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
    )
    assert process.stdout is not None, "it is a pipe"
    output = b""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while chunk := await process.stdout.read(1 << 16):
                output = (output + chunk)[-_OUTPUT_BYTES_KEPT:]
            return await process.wait(), output
    except TimeoutError:
        return None, output
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with contextlib.suppress(TimeoutError):  # a daemon that left the group may hold the pipe open
            await asyncio.wait_for(process.communicate(), 1)

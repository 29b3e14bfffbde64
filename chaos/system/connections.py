"""Perform a client's operations in an allocation: with one shell command each, or through a long-running program.

Only two things count as `fail`: the client says so, or the request certainly never reached the client. A wrong `fail`
would accuse a correct system, while a needless `info` only weakens the check.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections import Counter
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from chaos.backends.protocols import Completed, NoResponse, NotSent, Program, Workloads
from chaos.history.check import MODELS
from chaos.history.jepsen import NOT_SENT
from chaos.redaction import hide_and_format
from chaos.system.custom import variables_of
from chaos.system.schema import Clients
from chaos.verdict.stalls import now_s

FAIL_CODE: Final = 111
EXCERPT_LENGTH_MAX: Final = 200
STDERR_LENGTH_MAX: Final = 1000
"""How much of a program's standard error is kept for each operation."""
COMMAND_SLACK_S: Final = 0.5
"""A command's own timeout must expire first, because only that one returns the command's error output."""

_INTEGER: Final = re.compile(rb"-?[0-9]{1,18}")
_SDK_BANNER: Final = re.compile(rb'Assertion output will be sent to: "[^"\n]*"\n\n?')
"""Antithesis' Python SDK prints this line and an empty one when it is imported."""
NOT_EXECUTABLE: Final = (126, 127)
"""The exit codes of a shell that cannot execute or find a command."""
_KILLED: Final = (124, *range(129, 160))
"""The exit codes of `timeout`, and of a shell whose command was ended by a signal."""
_TOO_LONG: Final = "too much output"


class Request(Struct, frozen=True):
    """An operation to perform. A program receives it as one line of JSON."""

    id: int
    f: str
    key: str | None
    value: Any


class Outcome(Struct, frozen=True):
    """How an operation ended.

    Attributes:
        defect: What the client did wrong, as a predicate. A run with a defective client cannot pass.
        crashed: The defect is that a program exited, which is no defect if its allocation ended too.
        delivery: `answered` if the client responded, whatever it said. `unsent` and `lost` are not the system's doing.
    """

    type: Literal["ok", "fail", "info"]
    value: Any = None
    error: str = ""
    defect: str = ""
    crashed: bool = False
    delivery: Literal["answered", "timeout", "unsent", "lost"] = "answered"
    stderr: str = ""

    def describe(self) -> str:
        """Say why the operation did not succeed."""
        return hide_and_format(_with_stderr, self.error or self.type, self.stderr)


def _with_stderr(error: str, stderr: str) -> str:
    stderr = stderr[-EXCERPT_LENGTH_MAX:]
    return error if stderr in error else f"{error} (stderr: {stderr})"


class _Response(Struct, frozen=True):
    id: int
    type: Literal["ok", "fail", "info"]
    value: Any = None
    error: str | None = None


def excerpt(output: bytes, length_max: int = EXCERPT_LENGTH_MAX) -> str:
    """Return the end of a program's output as one printable line."""
    return hide_and_format(lambda text: _printable_end(text, length_max), output.decode(errors="surrogateescape"))


def _printable_end(output: str, length_max: int) -> str:
    text = " ".join(output.encode(errors="surrogateescape")[-length_max:].decode(errors="replace").split())
    return "".join(character if character.isprintable() else "?" for character in text) or "no output"


def _defective(defect: str, *, crashed: bool = False) -> Outcome:
    return Outcome("info", error=defect, defect=defect, crashed=crashed, delivery="lost")


class ResultParser:
    """Read the results of a model's operations from a client's output."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients

    def returns(self, function: str) -> bool:
        """Return whether an operation has a result."""
        model = MODELS[self._clients.model]
        return function in (*model.reads, *model.returning_writes)

    def parse_output(self, output: bytes) -> Any:
        """Return the result that a command printed. Raises ValueError if it is malformed."""
        words = output.split()
        is_list = MODELS[self._clients.model].result_type == list[int]
        if not all(map(_INTEGER.fullmatch, words)) or (not is_list and len(words) > 1):
            raise ValueError("not a result")
        values = list(map(int, words))
        return values if is_list else next(iter(values), None)

    def decode_result(self, argument: Any, value: Any) -> Any:
        """See `Model.decode_result`."""
        return MODELS[self._clients.model].decode_result(argument, value)

    def result_defect(self, value: Any) -> str:
        """Say why a well-formed result cannot be recorded, as in `Outcome.defect`, or return ""."""
        return ""


class Connection:
    """One process's way to its allocation. After an `info`, close the connection and make a new one.

    Attributes:
        polled: The number of entries that the process has received, by key. The caller keeps this and the following.
        backlog_end: The last value that had been sent for writing when a key's first entries arrived.
        failures: How many operations in a row have not succeeded.
    """

    def __init__(
        self, clients: Clients, parser: ResultParser, workloads: Workloads, allocation: str, process: int
    ) -> None:
        self.process = process
        self.opened_s = now_s()
        self.polled = Counter[str | None]()
        self.backlog_end: dict[str, int] = {}
        self.failures = 0
        self._clients = clients
        self._workloads = workloads
        self._allocation = allocation
        self._parser = parser
        self._stack = contextlib.AsyncExitStack()
        self._program: Program | None = None

    @property
    def must_start_program(self) -> bool:
        """Whether the next operation first has to start the client's program."""
        return self._clients.program is not None and self._program is None

    async def perform(self, request: Request, timeout_s: float) -> Outcome:
        """Perform one operation within the timeout."""
        stderr = b""
        try:
            if self._clients.program is None:
                async with asyncio.timeout(timeout_s + COMMAND_SLACK_S):
                    done = await self._run_command(request, timeout_s)
                outcome, stderr = self._interpret(request, done), done.stderr
            else:
                async with asyncio.timeout(timeout_s):
                    outcome = await self._ask_program(self._clients.program, request)
        except NotSent as error:
            outcome = Outcome("fail", error=f"{NOT_SENT}: {error}", delivery="unsent")
        except TimeoutError:
            outcome = Outcome("info", error="timeout", delivery="timeout")
        except NoResponse as error:
            outcome = Outcome("info", error=error.code, delivery="timeout" if error.code == "timeout" else "lost")
            outcome, stderr = _defective("printed too much") if error.code == _TOO_LONG else outcome, error.stderr
        if defect := self._parser.result_defect(outcome.value):
            outcome = _defective(defect)
        if self._program is not None:
            stderr, self._program.stderr = self._program.stderr, b""
        return replace(outcome, stderr=excerpt(stderr, STDERR_LENGTH_MAX)) if stderr.strip() else outcome

    async def aclose(self) -> None:
        """Kill the program, if there is one."""
        await self._stack.aclose()

    async def _run_command(self, request: Request, timeout_s: float) -> Completed:
        old, value = request.value if request.f == "cas" and self._clients.cas else (None, request.value)
        variables = {"KEY": request.key, "OLD": old, "OFFSET": self.polled[request.key], "PROCESS": self.process}
        env = {name: str(content) for name, content in variables.items() if content is not None} | variables_of(value)
        command = ("sh", "-c", self._clients.commands[request.f])
        done = await self._workloads.run(self._allocation, command, env, timeout_s=timeout_s)
        return replace(done, stdout=_SDK_BANNER.sub(b"", done.stdout))

    def _interpret(self, request: Request, done: Completed) -> Outcome:
        fail_on = self._clients.fail_on
        on_stdout = next((text for text in fail_on if text.encode() in done.stdout), "")
        on_stderr = next((text for text in fail_on if text.encode() in done.stderr), "")
        if text := on_stdout or on_stderr:
            # A client that retries logs each failed attempt. The next one may have succeeded, or been interrupted.
            if done.code in _KILLED or (done.code == 0 and not on_stdout):
                return Outcome("info", error=f"printed {text}, but exited with {done.code}")
            return Outcome("fail", error=text)
        error = hide_and_format(lambda text: f"exited with {done.code}: {text}", excerpt(done.stderr or done.stdout))
        if done.code in NOT_EXECUTABLE:
            return _defective(error)
        if done.code:
            return Outcome("fail" if done.code == FAIL_CODE else "info", error=error)
        if not self._parser.returns(request.f):
            return Outcome("ok")
        try:
            return Outcome("ok", self._parser.parse_output(done.stdout))
        except ValueError:
            return _defective(f"printed no result of a {request.f}: {excerpt(done.stdout)}")

    async def _ask_program(self, program: str | tuple[str, ...], request: Request) -> Outcome:
        if self._program is None:
            command = ("sh", "-c", program) if isinstance(program, str) else program
            opening = self._workloads.open(self._allocation, command, {"PROCESS": str(self.process)})
            self._program = await self._stack.enter_async_context(opening)
        with contextlib.suppress(NoResponse):  # reading tells whether the program exited or the connection broke
            await self._program.write(msgspec.json.encode(request) + b"\n")
        line = await self._program.readline()
        while _SDK_BANNER.fullmatch(line):
            line = await self._program.readline()
            if line == b"\n":
                line = await self._program.readline()
        if not line:
            return _defective(f"exited with {self._program.code}: {excerpt(self._program.stderr)}", crashed=True)
        try:
            response = msgspec.json.decode(line, type=_Response)
            has_result = response.type == "ok" and self._parser.returns(request.f)
            value = self._parser.decode_result(request.value, response.value) if has_result else None
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            return _defective(f"printed no valid response ({excerpt(str(error).encode())}): {excerpt(line)}")
        # Without the ID, one extra line would make every later operation appear to end before it had begun.
        if response.id != request.id:
            return _defective(f"answered request {request.id} with the id {response.id}")
        if response.error == "timeout":  # the lock checker reads this code, so a secret must not hide it yet
            return Outcome(response.type, value, response.error)
        return Outcome(response.type, value, excerpt(response.error.encode()) if response.error else "")

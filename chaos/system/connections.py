"""Perform a client's operations in an allocation: with one shell command each, or through a long-running program.

Only two things count as `fail`: the client says so, or the request certainly never reached the client. A wrong `fail`
would accuse a correct system, while a needless `info` only weakens the check.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from chaos.backends.protocols import NoResponse, NotSent, Program, Workloads
from chaos.faults.parameters import parse_seconds
from chaos.system.schema import WRITES, Clients

FAIL_CODE: Final = 111
EXCERPT_LENGTH_MAX: Final = 200

_NOT_EXECUTABLE: Final = (126, 127)
_INTEGER: Final = re.compile(rb"-?[0-9]{1,18}")
_TOO_LONG: Final = "too much output"


class Request(Struct, frozen=True):
    """An operation to perform. A program receives it as one line of JSON."""

    id: int
    f: str
    key: str
    value: Any


class Outcome(Struct, frozen=True):
    """How an operation ended.

    Attributes:
        defect: What the client did wrong, as a predicate. A run with a defective client cannot pass.
        crashed: The defect is that a program exited, which is no defect if its allocation ended too.
    """

    type: Literal["ok", "fail", "info"]
    value: Any = None
    error: str = ""
    defect: str = ""
    crashed: bool = False


class _Response(Struct, frozen=True):
    id: int
    type: Literal["ok", "fail", "info"]
    value: Any = None
    error: str | None = None


def excerpt(output: bytes) -> str:
    """Return the end of a program's output as one printable line."""
    text = " ".join(output[-EXCERPT_LENGTH_MAX:].decode(errors="replace").split())
    return "".join(character if character.isprintable() else "?" for character in text) or "no output"


def _defective(defect: str, *, crashed: bool = False) -> Outcome:
    return Outcome("info", error=defect, defect=defect, crashed=crashed)


class Connection:
    """One process's way to its allocation. After an `info`, close the connection and make a new one.

    Attributes:
        polled: The number of entries that the process has received. The caller counts them.
    """

    def __init__(self, clients: Clients, workloads: Workloads, allocation: str, process: int) -> None:
        self.process = process
        self.polled = 0
        self._clients = clients
        self._workloads = workloads
        self._allocation = allocation
        self._timeout_s = parse_seconds(clients.timeout, "clients.timeout")
        self._stack = contextlib.AsyncExitStack()
        self._program: Program | None = None

    async def perform(self, request: Request) -> Outcome:
        """Perform one operation within the timeout."""
        try:
            async with asyncio.timeout(self._timeout_s):
                if self._clients.program is None:
                    return await self._run_command(request)
                return await self._ask_program(self._clients.program, request)
        except NotSent as error:
            return Outcome("fail", error=f"not sent: {error}")
        except TimeoutError:
            return Outcome("info", error="timeout")
        except NoResponse as error:
            return _defective("printed too much") if error.code == _TOO_LONG else Outcome("info", error=error.code)

    async def aclose(self) -> None:
        """Kill the program, if there is one."""
        await self._stack.aclose()

    async def _run_command(self, request: Request) -> Outcome:
        old, value = request.value if request.f == "cas" else (None, request.value)
        variables = {"KEY": request.key, "VALUE": value, "OLD": old, "OFFSET": self.polled, "PROCESS": self.process}
        env = {name: str(content) for name, content in variables.items() if content is not None}
        command = ("sh", "-c", self._clients.commands[request.f])
        done = await self._workloads.run(self._allocation, command, env, timeout_s=self._timeout_s)
        for text in self._clients.fail_on:
            if text.encode() in done.stdout or text.encode() in done.stderr:
                return Outcome("fail", error=text)
        error = f"exited with {done.code}: {excerpt(done.stderr or done.stdout)}"
        if done.code in _NOT_EXECUTABLE:
            return _defective(error)
        if done.code:
            return Outcome("fail" if done.code == FAIL_CODE else "info", error=error)
        if request.f in WRITES:
            return Outcome("ok")
        words = done.stdout.split()
        is_register = self._clients.model == "register"
        if not all(map(_INTEGER.fullmatch, words)) or (is_register and len(words) > 1):
            return _defective(f"printed no result of a {request.f}: {excerpt(done.stdout)}")
        values = list(map(int, words))
        return Outcome("ok", next(iter(values), None) if is_register else values)

    async def _ask_program(self, program: str | tuple[str, ...], request: Request) -> Outcome:
        if self._program is None:
            command = ("sh", "-c", program) if isinstance(program, str) else program
            opening = self._workloads.open(self._allocation, command, {"PROCESS": str(self.process)})
            self._program = await self._stack.enter_async_context(opening)
        with contextlib.suppress(NoResponse):  # reading tells whether the program exited or the connection broke
            await self._program.write(msgspec.json.encode(request) + b"\n")
        line = await self._program.readline()
        if not line:
            return _defective(f"exited with {self._program.code}: {excerpt(self._program.stderr)}", crashed=True)
        try:
            response = msgspec.json.decode(line, type=_Response)
            has_result = response.type == "ok" and request.f not in WRITES
            result_type: Any = int | None if self._clients.model == "register" else list[int]
            value = msgspec.convert(response.value, result_type) if has_result else None
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            return _defective(f"printed no valid response ({excerpt(str(error).encode())}): {excerpt(line)}")
        # Without the ID, one extra line would make every later operation appear to end before it had begun.
        if response.id != request.id:
            return _defective(f"answered request {request.id} with the id {response.id}")
        return Outcome(response.type, value, excerpt(response.error.encode()) if response.error else "")

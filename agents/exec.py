"""Serve ``skerry exec``: run a command in a workload, and buffer its standard streams for a polling client.

Every request names the stream offsets that the client has reached, so requests may be repeated, and a session survives
a change of replica. Each stream has one small buffer. While it is full, its pipe is not read or its input is not
accepted, which slows down the sender and bounds the data that can queue in front of a heartbeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import termios
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from agents.sandboxer import events
from agents.sandboxer.protocol import join_name
from agents.sandboxer_client import SandboxClient, SandboxerRefused
from cluster.errors import SkerryError
from scheduler.model.agent_protocol import EXEC_CHUNK_BYTES, EXEC_IDLE_S, ExecReply, ExecRequest, ExecStart, ExecStep
from scheduler.model.shares import is_within_share, namespace_of

SESSIONS_MAX: Final = 32
SESSIONS_PER_ALLOCATION_MAX: Final = 8
"""Half of the sandboxer's limit, which leaves room for probes."""
ENDED_KEPT: Final = 1024
"""The IDs of ended sessions to remember, so that a delayed request does not run a command twice."""
_CONTROL_D: Final = b"\x04"


class _Output:
    """The unacknowledged part of one output stream."""

    def __init__(self, fd: int, changed: Callable[[], None]) -> None:
        self.data = b""
        self.ended = False
        self._fd = fd
        self._changed = changed
        self._offset = 0
        self._has_exited = False
        self._fill()

    def acknowledge(self, offset: int) -> None:
        """Drop the data before `offset`."""
        if 0 < (count := offset - self._offset) <= len(self.data):
            self.data, self._offset = self.data[count:], offset
            self._fill()

    def finish(self) -> None:
        """End the stream once it is drained, even if a background process still has it open."""
        self._has_exited = True
        self._fill()

    def close(self) -> None:
        """Stop reading, and close the descriptor."""
        if not self.ended:
            self.ended = True
            asyncio.get_running_loop().remove_reader(self._fd)
            os.close(self._fd)

    def _fill(self) -> None:
        loop = asyncio.get_running_loop()
        while not self.ended and len(self.data) < EXEC_CHUNK_BYTES:
            try:
                more = os.read(self._fd, EXEC_CHUNK_BYTES - len(self.data))
            except BlockingIOError:
                if not self._has_exited:
                    loop.add_reader(self._fd, self._fill)
                    break
                more = b""
            except OSError:  # a terminal reports its end as EIO
                more = b""
            self.data += more
            if not more:
                self.close()
        if not self.ended and len(self.data) == EXEC_CHUNK_BYTES:
            loop.remove_reader(self._fd)
        self._changed()


class _Input:
    """The command's standard input. `offset` counts the bytes accepted so far."""

    def __init__(self, fd: int, changed: Callable[[], None]) -> None:
        self.offset = 0
        self.data = b""
        self._fd = fd
        self._changed = changed
        self._is_ending = self._is_closed = False

    def put(self, offset: int, data: bytes) -> None:
        """Accept the data, unless it is a repetition or the buffer is in use."""
        if offset == self.offset and not self.data and not self._is_ending:
            self.data, self.offset = data, offset + len(data)
            self._flush()

    def end(self, *, tty: bool) -> None:
        """Signal the end of input after the buffered data."""
        if not self._is_ending:
            self._is_ending = True
            self.data += _CONTROL_D * 2 if tty else b""  # the first may only complete a line
            self._flush()

    def close(self) -> None:
        """Close the descriptor. Later input is discarded."""
        self.data = b""
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().remove_writer(self._fd)
            os.close(self._fd)

    def _flush(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            self.data = b"" if self._is_closed else self.data[os.write(self._fd, self.data) :]
        except BlockingIOError:
            pass
        except OSError:
            self.close()
        if self.data:
            loop.add_writer(self._fd, self._flush)
        elif self._is_ending:
            self.close()
        elif not self._is_closed:
            loop.remove_writer(self._fd)
        self._changed()


class ExecSession:
    """One command with its pipes or terminal. `never_started` is set if it has failed, and certainly did not run."""

    def __init__(
        self,
        client: SandboxClient,
        allocation: str,
        epoch: int,
        start: ExecStart,
        env: Mapping[str, str] = {},
        on_exit: Callable[[int], Awaitable[None]] | None = None,
    ) -> None:
        self.never_started = False
        self.used_s = asyncio.get_running_loop().time()
        self._changed = asyncio.Event()
        self._status: int | None = None
        self._error = ""
        self._terminal: int | None = None
        if start.size is None:
            stdin, writer = os.pipe()
            stdout_reader, stdout = os.pipe()
            stderr_reader, stderr = os.pipe()
            readers = [stdout_reader, stderr_reader]
            self._stdio = [stdin, stdout, stderr]
            for fd in self._stdio:
                os.fchmod(fd, 0o666)  # so that the workload's user can open /dev/stdout
        else:
            self._terminal, slave = os.openpty()
            termios.tcsetwinsize(slave, start.size)
            writer, readers, self._stdio = os.dup(self._terminal), [os.dup(self._terminal)], [slave] * 3
        for fd in (writer, *readers):
            os.set_blocking(fd, False)
        self._input = _Input(writer, self._changed.set)
        self._outputs = [_Output(fd, self._changed.set) for fd in readers]
        name = join_name(allocation, start.container) if start.container else allocation
        run = client.exec(name, epoch, start.argv, self._stdio, tty=start.size is not None, env=env, on_exit=on_exit)
        self._task = asyncio.create_task(run)
        self._task.add_done_callback(self._exited)

    def _exited(self, task: asyncio.Task[int]) -> None:
        for fd in dict.fromkeys(self._stdio):
            os.close(fd)
        if task.cancelled():
            self._error = "the session was closed"
        elif (error := task.exception()) is not None:
            self._error = error.message if isinstance(error, SkerryError) else str(error)
            if isinstance(error, SandboxerRefused):  # exec-failed also covers a monitor that died later
                self.never_started = error.reason != events.EXEC_FAILED or bool(error.exec_error)
        else:
            self._status = task.result()
        self._input.close()
        for output in self._outputs:
            output.finish()

    async def step(self, number: int, step: ExecStep) -> ExecReply:
        """Apply a step, and wait up to its `wait_ms` until there is output or its input is accepted."""
        if step.size is not None and self._terminal is not None:
            termios.tcsetwinsize(self._terminal, step.size)
        for output, offset in zip(self._outputs, step.read or (), strict=False):
            output.acknowledge(offset)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(step.wait_ms / 1000):
                while not self._advance(step):
                    self._changed.clear()
                    await self._changed.wait()
        if step.read is None:
            return ExecReply(number, written=self._input.offset)
        status = self._status if self._is_drained() else None
        stdout, stderr = [*(output.data for output in self._outputs), b""][:2]
        return ExecReply(number, self._input.offset, stdout, stderr, status, self._error)

    def _advance(self, step: ExecStep) -> bool:
        """Run a step as far as possible, and return whether it is complete."""
        if step.read is not None:
            has_ended = self._status is not None and self._is_drained()
            return has_ended or bool(self._error) or any(output.data for output in self._outputs)
        if step.stdin:
            self._input.put(step.offset, step.stdin)
        is_written = self._input.offset >= step.offset + len(step.stdin)
        if step.eof and is_written:
            self._input.end(tty=self._terminal is not None)
        return is_written

    def _is_drained(self) -> bool:
        return all(output.ended for output in self._outputs)

    def close(self) -> None:
        """Kill the command if it still runs, and release the descriptors."""
        self._task.cancel()
        self._input.close()
        for output in self._outputs:
            output.close()
        if self._terminal is not None:
            os.close(self._terminal)
            self._terminal = None


class ExecService:
    """The node's exec sessions. A session without a request for `idle_s` seconds is closed."""

    def __init__(self, idle_s: float = EXEC_IDLE_S) -> None:
        self._idle_s = idle_s
        self._sessions: dict[tuple[str, str], ExecSession] = {}
        self._ended: dict[tuple[str, str], None] = {}

    async def handle(self, client: SandboxClient, request: ExecRequest) -> ExecReply:
        """Start, continue or close a session. Failures are reported in the reply's `error`."""
        key, action = (request.allocation, request.session), request.action
        if isinstance(action, ExecStart) and key not in self._sessions and key not in self._ended:
            own = sum(allocation == request.allocation for allocation, _ in self._sessions)
            namespace = namespace_of(request.allocation)
            holders = [namespace_of(allocation) for allocation, _ in self._sessions]
            if own >= SESSIONS_PER_ALLOCATION_MAX or not is_within_share(namespace, holders, SESSIONS_MAX):
                counts = f"{own} in this allocation, {holders.count(namespace)} of its namespace on its node"
                return ExecReply(request.id, error=f"too many exec sessions: {counts}")
            try:
                self._sessions[key] = ExecSession(client, request.allocation, request.epoch, action)
            except OSError as error:
                return ExecReply(request.id, error=f"cannot create the standard streams: {error}")
            asyncio.get_running_loop().call_soon(self._expire, key)
        if isinstance(action, ExecStep) and action.close:
            self._close(key)
            return ExecReply(request.id)
        session = self._sessions.get(key)
        if session is None:
            return ExecReply(request.id, error="the session has expired, or the node's agent was restarted")
        session.used_s = asyncio.get_running_loop().time()
        return await session.step(request.id, action) if isinstance(action, ExecStep) else ExecReply(request.id)

    def _expire(self, key: tuple[str, str]) -> None:
        loop = asyncio.get_running_loop()
        if (session := self._sessions.get(key)) is None:
            return
        if (left_s := session.used_s + self._idle_s - loop.time()) > 0:
            loop.call_later(left_s, self._expire, key)
        else:
            self._close(key)

    def _close(self, key: tuple[str, str]) -> None:
        if (session := self._sessions.pop(key, None)) is not None:
            session.close()
        self._ended[key] = None
        if len(self._ended) > ENDED_KEPT:
            del self._ended[next(iter(self._ended))]

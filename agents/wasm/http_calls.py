"""The calls with which a function's module makes HTTP requests.

They are those of WAGI's import module ``wasi_experimental_http``, for which client libraries exist. ``wasi:http`` would
need the component model, and wasmtime's C API cannot limit its destinations. Every argument is an i32, and every call
returns a `Code`. A text or a buffer is an address followed by a length.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import wasmtime

from agents.wasm.cgi import HEAD_BYTES_MAX
from agents.wasm.engine import Engine
from agents.wasm.http_client import CallFailed, Client, Code, Response
from scheduler.model.containers.task import FUNCTION_REQUESTS_MAX

MODULE: Final = "wasi_experimental_http"
_current: Final = threading.local()


class _Caller:
    """The memory and the deadline of the instance that makes a call. The methods raise CallFailed."""

    def __init__(self, caller: wasmtime.Caller, deadline_s: float) -> None:
        memory = caller.get("memory")
        if not isinstance(memory, wasmtime.Memory):
            raise CallFailed(Code.MEMORY_NOT_FOUND)
        self._caller, self._memory, self.deadline_s = caller, memory, deadline_s

    def check(self, start: int, length: int) -> None:
        if start + length > self._memory.data_len(self._caller):
            raise CallFailed(Code.MEMORY_ACCESS_ERROR)

    def read(self, start: int, length: int) -> bytes:
        self.check(start, length)
        return bytes(self._memory.read(self._caller, start, start + length)) if length else b""

    def write(self, start: int, data: bytes | bytearray) -> None:
        self.check(start, len(data))
        if data:
            self._memory.write(self._caller, bytearray(data), start)

    def fill(self, buffer: int, capacity: int, written_out: int, data: bytearray) -> None:
        """Copy `data` into a buffer, and store its length as a u32 at `written_out`."""
        if len(data) > capacity:
            raise CallFailed(Code.BUFFER_TOO_SMALL)
        self.write(buffer, data)
        self.write(written_out, len(data).to_bytes(4, "little"))


class Invocation:
    """The outbound requests of one instance. The methods that take a `_Caller` are the calls.

    Args:
        client: The allocation's client.
        bytes_max: The limit on a request's body, and on all open responses together.
        log: Writes a line to the workload's log.
    """

    def __init__(self, client: Client, bytes_max: int, log: Callable[[str], None]) -> None:
        self._client, self._bytes_max, self._log = client, bytes_max, log
        self._requests = self._failures = 0
        self._open: dict[int, Response] = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        """Handle the calls of the instance that runs in this thread."""
        _current.invocation = self
        try:
            yield
        finally:
            del _current.invocation

    def log_failure(self, reason: str) -> None:
        """Log why a call failed, if its code does not say it all. A module's loop cannot flood the log."""
        if reason and self._failures <= FUNCTION_REQUESTS_MAX:
            self._failures += 1
            self._log(f"outbound request failed: {reason}")

    def req(
        self,
        caller: _Caller,
        url: int,
        url_length: int,
        method: int,
        method_length: int,
        headers: int,
        headers_length: int,
        body: int,
        body_length: int,
        status_out: int,
        handle_out: int,
    ) -> None:
        """Send a request, wait for the whole response, and store its status as a u16 and its handle as a u32."""
        # Checking these afterwards would report a failure for a request that took effect.
        caller.check(status_out, 2)
        caller.check(handle_out, 4)
        self._requests += 1
        if self._requests > FUNCTION_REQUESTS_MAX:
            raise CallFailed(Code.TOO_MANY_SESSIONS, f"an instance may make {FUNCTION_REQUESTS_MAX} requests")
        if method_length + url_length + headers_length > HEAD_BYTES_MAX:
            raise CallFailed(Code.REQUEST_ERROR, f"the URL and headers are larger than {HEAD_BYTES_MAX} bytes")
        if body_length > self._bytes_max:
            raise CallFailed(Code.REQUEST_ERROR, "the request's body is larger than function.bodyBytesMax")
        held_bytes = sum(len(response.headers) + len(response.body) for response in self._open.values())
        response = self._client.send(
            caller.read(method, method_length),
            caller.read(url, url_length),
            caller.read(headers, headers_length),
            caller.read(body, body_length),
            self._bytes_max - held_bytes,
            caller.deadline_s,
        )
        self._open[self._requests] = response
        caller.write(status_out, response.status.to_bytes(2, "little"))
        caller.write(handle_out, self._requests.to_bytes(4, "little"))

    def header_get(
        self, caller: _Caller, handle: int, name: int, name_length: int, buffer: int, capacity: int, written_out: int
    ) -> None:
        """Copy the value of the first header with this name."""
        lines = b"\n" + self._response(handle).headers
        prefix = b"\n%b:" % caller.read(name, min(name_length, len(lines))).lower()
        start = lines.find(prefix)
        if start < 0:
            raise CallFailed(Code.HEADER_NOT_FOUND)
        start += len(prefix)
        caller.fill(buffer, capacity, written_out, bytearray(lines[start : lines.index(b"\n", start)]))

    def headers_get_all(self, caller: _Caller, handle: int, buffer: int, capacity: int, written_out: int) -> None:
        """Copy a line ``name:value`` for each header."""
        caller.fill(buffer, capacity, written_out, self._response(handle).headers)

    def body_read(self, caller: _Caller, handle: int, buffer: int, capacity: int, written_out: int) -> None:
        """Copy the next part of the body. At its end, the stored length is 0."""
        body = self._response(handle).body
        caller.fill(buffer, capacity, written_out, body[:capacity])
        del body[:capacity]

    def close(self, caller: _Caller, handle: int) -> None:
        """Free a response."""
        self._response(handle)
        del self._open[handle]

    def _response(self, handle: int) -> Response:
        if handle not in self._open:
            raise CallFailed(Code.INVALID_HANDLE)
        return self._open[handle]


def link(engine: Engine) -> None:
    """Let the functions that `engine` compiles from now on import the calls. A gateway's engine never gets them."""
    i32 = wasmtime.ValType.i32()
    calls = Invocation.req, Invocation.header_get, Invocation.headers_get_all, Invocation.body_read, Invocation.close
    for call in calls:
        arguments = list(inspect.signature(call).parameters)[2:]
        signature = wasmtime.FuncType([i32] * len(arguments), [i32])
        handler = partial(_dispatch, engine, call)
        engine.timed_linker.define_func(MODULE, call.__name__, signature, handler, access_caller=True)


def _dispatch(engine: Engine, call: Callable[..., None], caller: wasmtime.Caller, *arguments: int) -> int:
    """Run a call. It must not raise: wasmtime passes exceptions on through a variable that all threads share."""
    invocation = getattr(_current, "invocation", None)
    # A module's start function runs ahead of any request, to fill the warm pool.
    if invocation is None or engine.is_overdue():
        return Code.RUNTIME_ERROR
    unsigned = [argument & 0xFFFF_FFFF for argument in arguments]
    try:
        call(invocation, _Caller(caller, engine.deadline_s), *unsigned)
    except CallFailed as error:
        invocation.log_failure(str(error))
        return error.code
    except Exception as error:  # such as a thread that the limit on PIDs does not allow
        invocation.log_failure(repr(error))
        return Code.RUNTIME_ERROR
    return Code.SUCCESS

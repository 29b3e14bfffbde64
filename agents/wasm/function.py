"""Serve a module as a function: an HTTP server that runs a fresh instance for each request.

The server is the workload's main process. Its warm pool is therefore inside the allocation's sandbox and memory limit,
and cannot serve another job.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import socketserver
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from http.server import BaseHTTPRequestHandler
from socket import SHUT_WR, socket
from typing import Any, Final, Generic, TypeVar

from agents.sandboxer.messages import Function
from agents.wasm import cgi
from agents.wasm.engine import Instance, Program
from agents.wasm.http_calls import Invocation
from agents.wasm.http_client import Client
from agents.wasm.types import Directory, Settings, TimedOut, Trapped
from scheduler.model.features.warm_pool import PoolSizer

RATE_WINDOW_S: Final = 10.0
REFILLS_MAX: Final = 8
"""How many instances are created for the pool at once."""
CONNECTIONS_MAX: Final = 256
HEADERS_MAX: Final = 1024
"""More than a gateway and its filter can send. http.server's limit of 64 KiB for each line is enough as it is."""
IDLE_TIMEOUT_S: Final = 120.0
TRANSFER_TIMEOUT_S: Final = 10.0
LINGER_S: Final = 2.0
"""How long the rest of a refused request is read and discarded."""
REPORT_S: Final = 10.0
START_HEADER: Final = "Skerry-Start"

T = TypeVar("T")


class WarmPool(Generic[T]):
    """Instances that are ready and have never run. The caller passes the time, creates instances and does the locking.

    Args:
        instances_max: The limit on ready and running instances together.

    Attributes:
        starts: How many requests were ``warm`` and ``cold``.
    """

    def __init__(self, instances_max: int) -> None:
        self.sizer = PoolSizer(RATE_WINDOW_S)
        self.ready: list[T] = []
        self.starts: Counter[str] = Counter()
        self._instances_max = instances_max
        self._creating = self._running = 0

    def size(self, now_s: float) -> int:
        """Return how many instances should be ready or being created. One is always kept."""
        return min(max(1, self.sizer.size(now_s)), self._instances_max)

    def take(self, now_s: float) -> T | None:
        """Count a request, and remove an instance for it if there is one. Call `release` after the request."""
        self._running += 1
        self.sizer.add_arrivals(now_s)
        self.starts["warm" if self.ready else "cold"] += 1
        return self.ready.pop() if self.ready else None

    def release(self) -> None:
        """Count the end of a request."""
        self._running -= 1

    def begin_refill(self, now_s: float) -> bool:
        """Return whether to create an instance now, and then call `end_refill`. Surplus instances are dropped."""
        size = self.size(now_s)
        del self.ready[size:]
        wanted = len(self.ready) + self._creating < min(size, self._instances_max - self._running)
        wanted = wanted and self._creating < REFILLS_MAX
        self._creating += wanted
        return wanted

    def end_refill(self, instance: T | None, duration_s: float) -> None:
        """Add a new instance. None means that its creation failed."""
        self._creating -= 1
        if instance is not None:
            self.ready.append(instance)
            self.sizer.add_cold_start(duration_s)


class Instances:
    """A `WarmPool` with the threads that refill it. Raises Trapped if the first instance cannot be created."""

    def __init__(self, create: Callable[[], Instance], instances_max: int) -> None:
        self.pool: WarmPool[Instance] = WarmPool(instances_max)
        self._create = create
        self._wanted = threading.Condition()
        self.pool.begin_refill(time.monotonic())
        self.pool.end_refill(*self._timed_create())
        for _ in range(min(instances_max, REFILLS_MAX)):
            threading.Thread(target=self._refill, daemon=True).start()

    def wake(self) -> None:
        """Start replacing an instance that was taken."""
        with self._wanted:
            self._wanted.notify()

    @contextlib.contextmanager
    def take(self) -> Iterator[tuple[Instance, str]]:
        """Yield an unused instance, and whether it was ``warm`` or ``cold``. Raises Trapped."""
        with self._wanted:
            instance = self.pool.take(time.monotonic())
        try:
            yield (self._create(), "cold") if instance is None else (instance, "warm")
        finally:
            with self._wanted:
                self.pool.release()
                self._wanted.notify()

    def describe(self) -> str:
        """Return the pool's state as one line."""
        with self._wanted:
            pool, now_s = self.pool, time.monotonic()
            return (
                f"warm pool: size={pool.size(now_s)} ready={len(pool.ready)} rate={pool.sizer.rate(now_s):.1f}/s"
                f" cold_start={pool.sizer.cold_s * 1000:.2f}ms warm={pool.starts['warm']} cold={pool.starts['cold']}"
            )

    def _timed_create(self) -> tuple[Instance, float]:
        began_s = time.monotonic()
        return self._create(), time.monotonic() - began_s

    def _refill(self) -> None:
        while True:
            with self._wanted:
                while not self.pool.begin_refill(time.monotonic()):
                    self._wanted.wait(RATE_WINDOW_S)
                self._wanted.notify()  # the pool may have grown
            created: tuple[Instance | None, float] = None, 0
            try:
                created = self._timed_create()
            except Trapped:  # requests then start cold, and report the error
                time.sleep(1)
            with self._wanted:
                self.pool.end_refill(*created)


class _Failed(Exception):
    """The server answers a request itself."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status, self.code = status, code


class FunctionServer(socketserver.ThreadingTCPServer):
    """Listen on the function's port. Raises OSError or Trapped."""

    daemon_threads = allow_reuse_address = True
    request_queue_size = 1024

    def __init__(
        self,
        program: Program,
        function: Function,
        argv: Sequence[str],
        env: Mapping[str, str],
        directories: Sequence[Directory],
    ) -> None:
        http.client._MAXHEADERS = HEADERS_MAX  # type: ignore[attr-defined]  # the only way to raise its 100
        self.function = function
        self.slots = threading.BoundedSemaphore(function.instances)
        limits = function.memory_bytes, function.timeout_ms / 1000, function.body_bytes_max
        settings = Settings(argv, *limits, directories, inherit_stderr=True)
        self.instances = Instances(lambda: program.instantiate(settings), function.instances)
        self._env = env
        self._client = Client(function.allowed_hosts, 2 * function.instances, env.get("SSL_CERT_FILE", ""))
        self._connections = threading.BoundedSemaphore(CONNECTIONS_MAX)
        self._reported = 0.0, 0
        super().__init__(("127.0.0.1" if function.loopback_only else "", function.port), _Handler)

    def invoke(self, request: Mapping[str, str], body: bytes) -> cgi.Response:
        """Run an instance. The job's variables take precedence over the variables of `request`."""
        began_s, env = time.monotonic(), {**request, **self._env, "CONTENT_LENGTH": str(len(body))}
        outbound = Invocation(self._client, self.function.body_bytes_max, _log)
        try:
            with self.instances.take() as (instance, start), outbound.running():
                # Refilling any earlier would compete with this thread for the interpreter.
                output = instance.call(env, self.function.timeout_ms / 1000, body, on_start=self.instances.wake)
            response = cgi.parse_response(output)
        except (Trapped, cgi.BadResponse) as error:
            _log(
                f"{request['REQUEST_METHOD']} {request['PATH_INFO'][:200]!r}: {error}\n{getattr(error, 'details', '')}"
            )
            kind = "function-timeout" if isinstance(error, TimedOut) else "function-failed"
            raise _Failed(500, kind, str(error).partition(": ")[0]) from None
        timing = f"start;dur={(instance.started_s - began_s) * 1000:.3f}, run;dur={instance.ran_s * 1000:.3f}"
        response.headers.extend([(START_HEADER.encode(), start.encode()), (b"Server-Timing", timing.encode())])
        return response

    def drain(self) -> None:
        """Wait for the requests in progress. No further one is served."""
        for _ in range(self.function.instances):
            self.slots.acquire()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection in a thread. Connections above the limit are closed."""
        if not self._connections.acquire(blocking=False):
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # the limit on PIDs allows no further thread
            self._connections.release()
            raise

    def process_request_thread(self, request: socket | tuple[bytes, socket], client_address: Any) -> None:
        """Serve a connection until it closes."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._connections.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log an error, unless the client has only disconnected."""
        if not isinstance(error := sys.exception(), ConnectionError | TimeoutError):
            _log(f"a connection failed: {error!r}")

    def service_actions(self) -> None:
        """Log the pool's state now and then, if there were requests."""
        now_s, requests = time.monotonic(), self.instances.pool.starts.total()
        if now_s >= self._reported[0] and requests != self._reported[1]:
            self._reported = now_s + REPORT_S, requests
            _log(self.instances.describe())


class _Handler(BaseHTTPRequestHandler):
    server: FunctionServer
    protocol_version = "HTTP/1.1"
    timeout = IDLE_TIMEOUT_S
    disable_nagle_algorithm = True
    _has_unread_body = False

    def _handle(self) -> None:
        server = self.server
        if not server.slots.acquire(timeout=server.function.timeout_ms / 1000):
            self._fail(_Failed(503, "function-busy", "all instances were in use for as long as the timeout"))
            return
        try:
            self.connection.settimeout(TRANSFER_TIMEOUT_S)
            body = self._read_body(server.function.body_bytes_max)
            headers = [(name, value.encode("latin-1").decode(errors="replace")) for name, value in self.headers.items()]
            self._send(server.invoke(cgi.variables(self.command, self.path, headers, self.client_address[0]), body))
        except _Failed as error:
            self._fail(error)
        finally:
            server.slots.release()
        self.connection.settimeout(IDLE_TIMEOUT_S)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = _handle

    def _fail(self, error: _Failed) -> None:
        problem = {"type": f"urn:skerry:problem:{error.code}", "status": error.status, "code": error.code}
        headers = [(b"Content-Type", b"application/problem+json"), (b"Skerry-Error", error.code.encode())]
        self._has_unread_body = error.status != 500
        self.close_connection |= self._has_unread_body
        self._send(cgi.Response(error.status, headers, json.dumps({**problem, "detail": str(error)}).encode()))

    def _send(self, response: cgi.Response) -> None:
        bodiless = response.status in (204, 304)
        lines = [b"HTTP/1.1 %d %b" % (response.status, self.responses.get(response.status, ("",))[0].encode())]
        lines += [b"%b: %b" % header for header in response.headers]
        lines += [] if bodiless else [b"Content-Length: %d" % len(response.body)]
        lines += [b"Connection: close"] if self.close_connection else []
        self.wfile.write(b"\r\n".join([*lines, b"", b"" if bodiless or self.command == "HEAD" else response.body]))

    def _read_body(self, bytes_max: int) -> bytes:
        body = bytearray()

        def read(digits: str, pattern: str, base: int) -> int:
            if not re.fullmatch(pattern, digits):
                raise _Failed(400, "bad-request", "the body's length is not valid")
            length = int(digits, base)
            total = len(body) + length
            if total > bytes_max:
                raise _Failed(413, "body-too-large", f"the body is larger than {bytes_max} bytes")
            body.extend(self.rfile.read(length))
            if len(body) != total:
                raise _Failed(400, "bad-request", "the body is incomplete")
            return length

        if "Transfer-Encoding" not in self.headers:
            read(",".join(self.headers.get_all("Content-Length", ["0"])), "[0-9]{1,18}", 10)
            return bytes(body)
        while True:
            length = read(self.rfile.readline(256).partition(b";")[0].strip().decode("latin-1"), "(?i)[0-9a-f]+", 16)
            if self.rfile.readline(2) != b"\r\n":
                raise _Failed(400, "bad-request", "a chunk is malformed, or the body has trailers")
            if not length:
                return bytes(body)

    def finish(self) -> None:
        """Discard an unread body first. Closing with it would reset the connection and lose the response."""
        if self._has_unread_body:
            deadline_s = time.monotonic() + LINGER_S
            with contextlib.suppress(OSError):
                self.connection.shutdown(SHUT_WR)
                while (left_s := deadline_s - time.monotonic()) > 0:
                    self.connection.settimeout(left_s)
                    if not self.connection.recv(1 << 14):
                        break
        super().finish()

    def log_message(self, format: str, *args: Any) -> None:
        """Keep no access log."""


def _log(text: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, f"skerry: {text.rstrip()}\n".encode())

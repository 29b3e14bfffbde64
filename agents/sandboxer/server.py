"""The sandboxer's Unix socket server and its request handlers.

A client is disconnected if it sends malformed data, skips the hello or stops reading. Workloads and other clients are
not affected.

A start or a command forks, so hundreds of them take seconds. The server therefore reads ahead and handles one request
per iteration of the loop, except that a lease renewal overtakes the waiting requests.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import structs

from agents.sandboxer import events, messages, protocol, stop_reasons
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.drivers import migration
from agents.sandboxer.fence import LEASE_NS_MAX
from agents.sandboxer.linux import syscalls
from agents.sandboxer.loop import Loop
from agents.sandboxer.messages import BadSpec, Health, SandboxerHello, WorkloadEvent
from agents.sandboxer.runtime import Runtime
from agents.sandboxer.trace import Tracer
from cluster.runtime.exits import Eviction

if TYPE_CHECKING:
    from agents.sandboxer.interfaces import EventLoop

CLIENTS_MAX: Final = 64
FAILURE_CHARS_MAX: Final = 512
OUTBOX_MAX: Final = 8192
INBOX_MAX: Final = 8192
MESSAGES_PER_WAKE: Final = 256
_UCRED: Final = struct.Struct("3i")


class RequestHandler:
    """Translate client requests into state machine events, and effects into responses. Transport-independent.

    Clients are identified by number. `hello` holds the constant fields of the hello response. `send` delivers a message
    to a client, and must ignore disconnected clients.
    """

    def __init__(
        self,
        loop: EventLoop,
        core: SandboxCore,
        hello: SandboxerHello,
        send: Callable[[int, protocol.Json], None],
        self_test: Callable[[bool], str] = lambda _: "",
    ) -> None:
        self._loop = loop
        self._core = core
        self._hello = hello
        self._self_test = self_test
        self._send = send
        self._handlers: dict[str, tuple[type[messages.Request], Callable[[events.Caller, Any], None]]] = {
            "start": (messages.Start, self._start),
            "renew": (messages.Renew, self._renew),
            "stop": (messages.Stop, self._stop),
            "exec": (messages.Exec, self._exec),
            "migrate": (messages.Migrate, self._migrate),
            "pause": (messages.Pause, self._pause),
            "cancel": (messages.Cancel, self._cancel),
            "health": (messages.SetHealth, self._health),
            "limit": (messages.Limit, self._limit),
            "test": (messages.SelfTest, self._test),
            "list": (messages.List, self._list),
            "usage": (messages.GetUsage, self._usage),
            "anonymous": (messages.Anonymous, self._anonymous),
            "forget": (messages.Forget, self._forget),
            "shutdown": (messages.Shutdown, self._shutdown),
        }
        self._greeted: dict[int, None] = {}
        self._runtime: Runtime
        self._on_finish: Callable[[events.Finish], None]

    def attach(self, runtime: Runtime, on_finish: Callable[[events.Finish], None]) -> None:
        """Attach the runtime. `on_finish` is called when the sandboxer should exit."""
        self._runtime = runtime
        self._on_finish = on_finish

    def on_disconnect(self, client: int) -> None:
        """Forget a disconnected client, and kill its commands."""
        self._greeted.pop(client, None)
        self._runtime.execs.cancel(lambda caller, _: caller.client == client)

    def notify(self, effect: events.Reply | events.Reject | events.Announce | events.Finish) -> None:
        """Execute an effect that is addressed to clients."""
        match effect:
            case events.Reply():
                fields = dict(effect.fields)
                if fields.get("record") is not None:
                    fields["record"] = self._runtime.describe(fields["record"])
                self.respond(effect.caller, fields)
            case events.Reject():
                self._reject(effect)
            case events.Announce():
                record = self._runtime.describe(effect.record)
                message = msgspec.to_builtins(WorkloadEvent(effect.kind, effect.sequence, record))
                for client in list(self._greeted):
                    self._send(client, dict(message))
            case events.Finish():
                self._on_finish(effect)

    def respond(self, caller: events.Caller, fields: protocol.Json | msgspec.Struct) -> None:
        """Send a success response."""
        self._send(caller.client, {"re": caller.request, "ok": True, **msgspec.to_builtins(fields)})

    def _reject(self, rejection: events.Reject) -> None:
        fields = {"code": rejection.code, "message": rejection.message, "hint": rejection.hint}
        if rejection.exec_error:
            fields["exec_error"] = rejection.exec_error
        response = {"re": rejection.caller.request, "ok": False, **fields, "retryable": rejection.retryable}
        self._send(rejection.caller.client, response)

    # -- requests ---------------------------------------------------------------------------------

    def handle(self, client: int, message: protocol.Json) -> None:
        """Handle one client message. Raises ProtocolError if it has no ID or precedes the hello."""
        number = message.get("id")
        if not isinstance(number, int):
            raise protocol.ProtocolError("a request without an id")
        caller = events.Caller(client, number)
        op = message.get("op")
        if op == "hello":
            self._handle_hello(caller, message)
            return
        if client not in self._greeted:
            raise protocol.ProtocolError("a request before hello")
        try:
            if not isinstance(op, str) or op not in self._handlers:
                raise BadSpec(f"unknown operation {op!r}")
            kind, handler = self._handlers[op]
            handler(caller, messages.decode(message, kind))
        except BadSpec as error:
            self._reject(events.Reject(caller, events.BAD_REQUEST, str(error), "correct the request", False))

    def _handle_hello(self, caller: events.Caller, message: protocol.Json) -> None:
        if message.get("protocol") != protocol.PROTOCOL_VERSION:
            text = f"this sandboxer speaks protocol {protocol.PROTOCOL_VERSION}, not {message.get('protocol')!r}"
            hint = "stop it with its own version, or use that version's agent"
            self._reject(events.Reject(caller, events.PROTOCOL_MISMATCH, text, hint, False))
            return
        self._greeted[caller.client] = None
        self.respond(caller, structs.replace(self._hello, sequence=self._core.sequence))

    def _start(self, caller: events.Caller, request: messages.Start) -> None:
        self._runtime.dispatch(events.StartRequested(caller, messages.parse(request.spec), request.registration))

    def _renew(self, caller: events.Caller, request: messages.Renew) -> None:
        if request.deadline_ns > self._loop.now_ns() + LEASE_NS_MAX:
            raise BadSpec(f"deadline_ns is more than {LEASE_NS_MAX} ns away")
        self._runtime.dispatch(events.RenewRequested(caller, request.deadline_ns, request.registration))

    def _stop(self, caller: events.Caller, request: messages.Stop) -> None:
        eviction = Eviction(request.limit, request.eviction[:FAILURE_CHARS_MAX]) if request.limit else None
        is_known = request.reason in (stop_reasons.UNHEALTHY, stop_reasons.KILLED, stop_reasons.FINISHED)
        reason = request.reason if is_known else stop_reasons.STOPPED
        self._runtime.dispatch(events.StopRequested(caller, *request.key, request.grace_ms, eviction, reason))

    def _health(self, caller: events.Caller, request: messages.SetHealth) -> None:
        health = msgspec.convert(request, Health, from_attributes=True)
        health = structs.replace(health, failure=health.failure[:FAILURE_CHARS_MAX])
        self._runtime.dispatch(events.HealthReported(caller, request.key, health))

    def _exec(self, caller: events.Caller, request: messages.Exec) -> None:
        request.check()
        self._runtime.exec(caller, request.key, request.argv, request.fds, request.tty, request.env)

    def _pause(self, caller: events.Caller, request: messages.Pause) -> None:
        try:
            self._runtime.pause(caller, request.key, request.duration_ms)
        except OSError as error:
            raise BadSpec(f"cannot pause {request.allocation}: {error}") from None

    def _migrate(self, caller: events.Caller, request: messages.Migrate) -> None:
        streams = 0 if request.action == migration.RESUME else 1
        if request.action not in migration.ACTIONS or len(request.fds) != streams:
            raise BadSpec("migrate needs the action send or receive with a descriptor, or resume")
        self._runtime.migrate(caller, request.key, request.action, request.fds[0] if streams else -1)

    def _cancel(self, caller: events.Caller, request: messages.Cancel) -> None:
        target = events.Caller(caller.client, request.request)
        self._runtime.execs.cancel(lambda other, _: other == target)
        self.respond(caller, {})

    def _forget(self, caller: events.Caller, request: messages.Forget) -> None:
        self._runtime.dispatch(events.ForgetRequested(caller, *request.key))

    def _limit(self, caller: events.Caller, request: messages.Limit) -> None:
        try:
            self._runtime.limit_pids(request.pids)
        except OSError as error:
            raise BadSpec(f"cannot limit the PIDs of the node's cgroup: {error}") from None
        self.respond(caller, {})

    def _test(self, caller: events.Caller, request: messages.SelfTest) -> None:
        self.respond(caller, {"problem": self._self_test(request.thorough)})

    def _list(self, caller: events.Caller, request: messages.List) -> None:
        self.respond(caller, {"records": [self._runtime.describe(record) for record in self._core.records()]})

    def _usage(self, caller: events.Caller, request: messages.GetUsage) -> None:
        self.respond(caller, self._runtime.usage())

    def _anonymous(self, caller: events.Caller, request: messages.Anonymous) -> None:
        self.respond(caller, {"bytes": self._runtime.anonymous_bytes(request.key)})

    def _shutdown(self, caller: events.Caller, request: messages.Shutdown) -> None:
        self._runtime.dispatch(events.ShutdownRequested(caller, request.stop_workloads))


@dataclass(slots=True)
class Client:
    """One connection."""

    number: int
    sock: socket.socket
    outbox: deque[bytes] = field(default_factory=deque)
    inbox: deque[protocol.Json | None] = field(default_factory=deque)
    """The requests that wait for their turn. None is the end of the connection."""


class Server:
    """Accept connections on the socket in `directory`. Workloads and other non-root users may not connect."""

    def __init__(self, loop: Loop, directory: str, tracer: Tracer) -> None:
        self._loop = loop
        self._tracer = tracer
        self._clients: dict[int, Client] = {}
        self._next_number = 1
        self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._path = protocol.socket_path(directory, self._directory_fd)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
        self._on_message: Callable[[int, protocol.Json], None]
        self._on_disconnect: Callable[[int], None]

    def listen(self, on_message: Callable[[int, protocol.Json], None], on_disconnect: Callable[[int], None]) -> None:
        """Start listening. The caller holds the directory lock, so any existing socket file is stale.

        `on_message` receives (client number, message) and may raise ProtocolError to disconnect the client.
        """
        self._on_message, self._on_disconnect = on_message, on_disconnect
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        umask = os.umask(0o177)
        try:
            self._listener.bind(self._path)
        finally:
            os.umask(umask)
        self._listener.listen(CLIENTS_MAX)
        self._listener.setblocking(False)
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def stop_listening(self) -> None:
        """Stop accepting connections, and remove the socket file."""
        self._loop.remove(self._listener.fileno())
        self._listener.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        os.close(self._directory_fd)

    def close(self) -> None:
        """Flush what can be sent without blocking, and close all connections."""
        for client in list(self._clients.values()):
            self._flush(client)
            self._drop(client)

    # -- connections ------------------------------------------------------------------------------

    def _accept(self) -> None:
        try:
            sock, _ = self._listener.accept()
        except OSError:
            return
        pid, uid, _ = _UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
        if uid not in (0, os.geteuid()) or syscalls.in_other_pid_namespace(pid) or len(self._clients) >= CLIENTS_MAX:
            sock.close()
            return
        sock.setblocking(False)
        client = Client(self._next_number, sock)
        self._next_number += 1
        self._clients[client.number] = client
        self._loop.add_reader(sock.fileno(), lambda: self._readable(client))

    def _drop(self, client: Client) -> None:
        if self._clients.pop(client.number, None) is not None:
            self._loop.remove(client.sock.fileno())
            client.sock.close()
            while client.inbox:
                _close_descriptors(client.inbox.popleft() or {})
            self._on_disconnect(client.number)

    def send(self, number: int, message: protocol.Json) -> None:
        """Queue a message for a client, if it is still connected. Never blocks."""
        client = self._clients.get(number)
        if client is None:
            return
        message["lc"], message["hlc"] = self._tracer.tick()
        client.outbox.append(protocol.encode(message))
        if len(client.outbox) > OUTBOX_MAX:
            self._drop(client)
        elif len(client.outbox) == 1:
            self._flush(client)

    def _flush(self, client: Client) -> None:
        try:
            while client.outbox:
                protocol.send(client.sock, client.outbox[0])
                client.outbox.popleft()
        except BlockingIOError:
            self._loop.add_writer(client.sock.fileno(), lambda: self._flush(client))
        except (OSError, protocol.ProtocolError):
            self._drop(client)
        else:
            self._loop.remove_writer(client.sock.fileno())

    def _readable(self, client: Client) -> None:
        was_idle = not client.inbox
        try:
            for _ in range(min(MESSAGES_PER_WAKE, INBOX_MAX - len(client.inbox))):
                if client.number not in self._clients:
                    return
                message = protocol.receive(client.sock)
                if message is None:
                    if not client.inbox or client.inbox[-1] is not None:
                        client.inbox.append(None)
                    break
                if message.get("op") == "renew":
                    self._handle(client, message)
                else:
                    client.inbox.append(message)
        except BlockingIOError:
            pass
        except (OSError, protocol.ProtocolError):
            self._drop(client)
        if was_idle:
            self._handle_next(client)

    def _handle_next(self, client: Client) -> None:
        if not client.inbox:
            return
        message = client.inbox.popleft()
        if message is None:
            self._drop(client)
        else:
            self._handle(client, message)
        if client.inbox:
            self._loop.call_later(0, lambda: self._handle_next(client))

    def _handle(self, client: Client, message: protocol.Json) -> None:
        self._tracer.observe(message.get("lc"), message.get("hlc"))
        try:
            self._on_message(client.number, message)
        except (OSError, protocol.ProtocolError):
            self._drop(client)
        finally:
            _close_descriptors(message)


def _close_descriptors(message: protocol.Json) -> None:
    for fd in message.get("fds", ()):
        os.close(fd)

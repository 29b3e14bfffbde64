from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agents.sandboxer import events as ev
from agents.sandboxer import protocol, terms
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.fence import LEASE_NS_MAX
from agents.sandboxer.spec import ALLOCATION_PATTERN, EPOCH_MAX, GRACE_MS_MAX, BadSpec, parse

if TYPE_CHECKING:
    from agents.sandboxer.runtime import Runtime
    from agents.sandboxer.surroundings import EventLoop


class RequestHandler:
    """Translate client requests into state machine events, and effects into responses. Transport-independent.

    Clients are identified by number. `hello` holds the constant fields of the hello response. `send` delivers a message
    to a client, and must ignore disconnected clients.
    """

    def __init__(
        self, loop: EventLoop, core: SandboxCore, hello: protocol.Json, send: Callable[[int, protocol.Json], None]
    ) -> None:
        self._loop = loop
        self._core = core
        self._hello = hello
        self._send = send
        self._greeted: dict[int, None] = {}
        self._runtime: Runtime
        self._on_finish: Callable[[ev.Finish], None]

    def attach(self, runtime: Runtime, on_finish: Callable[[ev.Finish], None]) -> None:
        """Attach the runtime. `on_finish` is called when the sandboxer should exit."""
        self._runtime = runtime
        self._on_finish = on_finish

    def on_disconnect(self, client: int) -> None:
        """Forget a disconnected client."""
        self._greeted.pop(client, None)

    def notify(self, effect: ev.Reply | ev.Reject | ev.Announce | ev.Finish) -> None:
        """Execute an effect that is addressed to clients."""
        match effect:
            case ev.Reply():
                fields = dict(effect.fields)
                if fields.get("record") is not None:
                    fields["record"] = self._runtime.describe(fields["record"])
                self.respond(effect.caller, fields)
            case ev.Reject():
                self._reject(effect)
            case ev.Announce():
                record = self._runtime.describe(effect.record)
                message = {"ev": effect.kind, "sequence": effect.sequence, "record": record}
                for client in list(self._greeted):
                    self._send(client, dict(message))
            case ev.Finish():
                self._on_finish(effect)

    def respond(self, caller: ev.Caller, fields: protocol.Json) -> None:
        """Send a success response."""
        self._send(caller.client, {"re": caller.request, "ok": True, **fields})

    def _reject(self, rejection: ev.Reject) -> None:
        fields = {"code": rejection.code, "message": rejection.message, "hint": rejection.hint}
        response = {"re": rejection.caller.request, "ok": False, **fields, "retryable": rejection.retryable}
        self._send(rejection.caller.client, response)

    # -- requests ---------------------------------------------------------------------------------

    def handle(self, client: int, message: protocol.Json) -> None:
        """Handle one client message. Raises ProtocolError if it has no ID or precedes the hello."""
        number = message.get("id")
        if not isinstance(number, int):
            raise protocol.ProtocolError("a request without an id")
        caller = ev.Caller(client, number)
        op = message.get("op")
        if op == "hello":
            self._handle_hello(caller, message)
            return
        if client not in self._greeted:
            raise protocol.ProtocolError("a request before hello")
        handler = {
            "start": self._start,
            "renew": self._renew,
            "stop": self._stop,
            "list": self._list,
            "usage": self._usage,
            "forget": self._forget,
            "shutdown": self._shutdown,
        }.get(str(op))
        try:
            if handler is None:
                raise BadSpec(f"unknown operation {op!r}")
            handler(caller, message)
        except BadSpec as error:
            self._reject(ev.Reject(caller, terms.BAD_REQUEST, str(error), "correct the request", False))

    def _handle_hello(self, caller: ev.Caller, message: protocol.Json) -> None:
        if message.get("protocol") != protocol.PROTOCOL_VERSION:
            text = f"this sandboxer speaks protocol {protocol.PROTOCOL_VERSION}, not {message.get('protocol')!r}"
            hint = "stop it with its own version, or use that version's agent"
            self._reject(ev.Reject(caller, terms.PROTOCOL_MISMATCH, text, hint, False))
            return
        self._greeted[caller.client] = None
        self.respond(caller, {**self._hello, "sequence": self._core.sequence})

    def _start(self, caller: ev.Caller, message: protocol.Json) -> None:
        registration = _integer(message, "registration", 0, EPOCH_MAX) if "registration" in message else 0
        self._runtime.dispatch(ev.StartRequested(caller, parse(message.get("spec")), registration))

    def _renew(self, caller: ev.Caller, message: protocol.Json) -> None:
        deadline_ns = _integer(message, "deadline_ns", 0, self._loop.now_ns() + LEASE_NS_MAX)
        registration = _integer(message, "registration", 0, EPOCH_MAX)
        self._runtime.dispatch(ev.RenewRequested(caller, deadline_ns, registration))

    def _stop(self, caller: ev.Caller, message: protocol.Json) -> None:
        allocation, epoch = _key(message)
        use_default = message.get("grace_ms") is None
        grace_ms = None if use_default else _integer(message, "grace_ms", 0, GRACE_MS_MAX)
        self._runtime.dispatch(ev.StopRequested(caller, allocation, epoch, grace_ms))

    def _forget(self, caller: ev.Caller, message: protocol.Json) -> None:
        self._runtime.dispatch(ev.ForgetRequested(caller, *_key(message)))

    def _list(self, caller: ev.Caller, message: protocol.Json) -> None:
        self.respond(caller, {"records": [self._runtime.describe(record) for record in self._core.records()]})

    def _usage(self, caller: ev.Caller, message: protocol.Json) -> None:
        workloads, node = self._runtime.usage()
        self.respond(caller, {"workloads": workloads, "node": node})

    def _shutdown(self, caller: ev.Caller, message: protocol.Json) -> None:
        self._runtime.dispatch(ev.ShutdownRequested(caller, message.get("stop_workloads") is not False))


def _key(message: protocol.Json) -> tuple[str, int]:
    allocation = message.get("allocation")
    if not isinstance(allocation, str) or not ALLOCATION_PATTERN.match(allocation):
        raise BadSpec(f"allocation {allocation!r} is not a valid name")
    return allocation, _integer(message, "epoch", 0, EPOCH_MAX)


def _integer(message: dict[str, Any], name: str, lowest: int, highest: int) -> int:
    value = message.get(name)
    if not isinstance(value, int) or isinstance(value, bool) or not lowest <= value <= highest:
        raise BadSpec(f"{name} is {value!r}, not an integer from {lowest} to {highest}")
    return value

"""The simulated Unix socket between an agent and its sandboxer.

Messages arrive in order, even across a pause. If a process dies, its peer receives the remaining messages and then EOF.
After a power loss nothing arrives.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextvars import Context
from random import Random
from typing import Any, Final

from chaos.simulation.loop.event_loop import SimLoop
from chaos.simulation.loop.incarnation import INCARNATION, Incarnation

LATENCY_NS: Final = (20_000, 150_000)

Json = dict[str, Any]


class Direction:
    """One direction of the socket. `deliver` runs in the receiver with each message, and with None at EOF."""

    __slots__ = ("_context", "_last_ns", "_loop", "_rng", "_sent", "deliver")

    def __init__(self, loop: SimLoop, rng: Random, context: Context) -> None:
        self._loop = loop
        self._rng = rng
        self._context = context
        self._sent: deque[Json | None] = deque()
        self._last_ns = 0
        self.deliver: Callable[[Json | None], None] | None = None

    def send(self, message: Json | None) -> None:
        """Queue a message, or None for EOF."""
        self._sent.append(message)
        self._last_ns = max(self._last_ns, self._loop.now + self._rng.randrange(*LATENCY_NS))
        self._loop.at(self._last_ns, self._arrive, context=self._context)

    def _arrive(self) -> None:
        message = self._sent.popleft()
        if self.deliver is not None:
            self.deliver(message)


class SocketEnd:
    """One process's end of the socket. Sends EOF when the process dies."""

    def __init__(self, incarnation: Incarnation, out: Direction) -> None:
        self._incarnation = incarnation
        self._out = out
        self.closed = False
        incarnation.sockets[self] = None

    def send(self, message: Json) -> None:
        """Send a message unless the socket is closed."""
        if not self.closed:
            self._out.send(message)

    def close(self) -> None:
        """Close the socket and send EOF."""
        if not self.closed:
            self.closed = True
            self._incarnation.sockets.pop(self, None)
            self._out.send(None)

    def on_process_exit(self) -> None:
        """Send EOF on behalf of the dead process."""
        if not self.closed:
            self.closed = True
            self._out.send(None)

    def on_power_loss(self) -> None:
        """Close without sending EOF."""
        self.closed = True


class AgentEnd:
    """The agent's end of the socket, with the channel interface that the sandbox client expects."""

    def __init__(self, end: SocketEnd, incoming: Direction) -> None:
        self._end = end
        self._incoming = incoming

    def open(self, on_message: Callable[[Json], None], on_closed: Callable[[str], None]) -> None:
        """Register the callbacks for incoming messages and for EOF."""

        def deliver(message: Json | None) -> None:
            if self._end.closed:
                return
            if message is None:
                self._end.close()
                on_closed("the sandboxer closed the connection")
            else:
                on_message(message)

        self._incoming.deliver = deliver

    def send(self, message: Json) -> None:
        """Send a message to the sandboxer."""
        self._end.send(message)

    def close(self) -> None:
        """Close the socket."""
        self._end.close()


def connect(loop: SimLoop, rng: Random, *, agent: Context, sandboxer: Context) -> tuple[AgentEnd, SocketEnd, Direction]:
    """Create a connection. Return the agent's end, the sandboxer's end and the sandboxer's incoming direction."""
    to_sandboxer, to_agent = Direction(loop, rng, sandboxer), Direction(loop, rng, agent)
    agent_end = SocketEnd(agent[INCARNATION], to_sandboxer)
    sandboxer_end = SocketEnd(sandboxer[INCARNATION], to_agent)
    return AgentEnd(agent_end, to_agent), sandboxer_end, to_sandboxer

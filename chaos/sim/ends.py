from __future__ import annotations

from contextvars import Context
from typing import TYPE_CHECKING, Any

from chaos.sim.lives import Incarnation
from chaos.sim.pipes import FIN, RESET, Pipe

if TYPE_CHECKING:
    from chaos.sim.net import SimNetwork


class Endpoint:
    """The kernel's side of a connection endpoint, which outlives its process.

    When a process is killed, its written data is still delivered, followed by a FIN, or by a reset if it had unread
    data. Later segments are answered with a reset. A machine without power sends nothing.

    Subclasses implement `deliver`, `on_reset` and `unread`.
    """

    net: SimNetwork
    incarnation: Incarnation
    host: Any
    context: Context
    out: Pipe
    peer: Any
    gone: bool
    """Whether the endpoint is closed, reset or dead, and so no longer sends or receives data."""
    fin_sent: bool
    fin_received: bool
    backlog: list[tuple[int, Any]]
    """Segments that arrived while the machine was paused."""
    local: tuple[str, int]
    remote: tuple[str, int]

    # -- called by the pipe ---------------------------------------------------------------------

    def arrive(self, kind: int, data: Any) -> None:
        """Handle an incoming segment."""
        if self.backlog:
            self.backlog.append((kind, data))
        elif kind == RESET:
            self._reset(ConnectionResetError(104, "Connection reset by peer"))
        elif self.gone:
            self._arrive_closed(kind)
        else:
            if kind == FIN:
                self.fin_received = True
            self.deliver(kind, data)

    def arrive_halted(self, kind: int, data: Any) -> None:
        """Handle a segment for a dead or paused process."""
        if self.incarnation.dead:
            self._arrive_closed(kind)
        else:
            if not self.backlog:
                self.host.stalled.append(self)
            self.backlog.append((kind, data))

    def resumed(self) -> None:
        """Process the backlog after a pause. Runs in `context`."""
        backlog, self.backlog = self.backlog, []
        for kind, data in backlog:
            self.arrive(kind, data)

    def broken(self, error: OSError) -> None:
        """Fail the connection because retransmission gave up."""
        self._reset(error)

    # -- called by the simulator ----------------------------------------------------------------

    def reset_by_network(self) -> None:
        """Reset the connection, as a middlebox would."""
        self.net.loop.call_soon(
            self._reset, ConnectionResetError(104, "Connection reset by peer"), context=self.context
        )

    def on_process_exit(self) -> None:
        """Close the connection on behalf of the dead process."""
        self.incarnation.abandoned.append(self)
        if self.gone or self.fin_sent:
            return
        self.gone = True
        if self.unread() or self.backlog:
            self.out.send(RESET, None)
        else:
            self.fin_sent = True
            self.out.send(FIN, None)

    def on_power_loss(self) -> None:
        """Go silent because the machine lost power."""
        self.incarnation.abandoned.append(self)
        self.gone = True
        self.out.silence()

    def mark_closed(self) -> None:
        """Mark the endpoint closed, because its process died during the handshake."""
        self.gone = True

    # -- internals ------------------------------------------------------------------------------

    def _arrive_closed(self, kind: int) -> None:
        """Handle a segment for a closed or dead endpoint."""
        if kind == FIN:
            self.fin_received = True
            self._release_if_closed()
        elif kind != RESET:
            self.net.send_reset(self)
            self.out.stop()

    def _reset(self, error: OSError) -> None:
        if self.gone:
            self.out.stop()
            return
        self.gone = True
        self.out.stop()
        self.incarnation.sockets.pop(self, None)
        if not self.incarnation.dead:
            self.on_reset(error)

    def _release_if_closed(self) -> None:
        """Release the endpoint once both directions are closed."""
        if self.fin_sent and self.fin_received:
            self.incarnation.sockets.pop(self, None)

    # -- implemented by subclasses --------------------------------------------------------------

    def deliver(self, kind: int, data: Any) -> None:
        """Handle an `OPEN`, `DATA` or `FIN` segment."""
        raise NotImplementedError

    def on_reset(self, error: OSError) -> None:
        """Handle a connection reset."""
        raise NotImplementedError

    def unread(self) -> bool:
        """Return whether the process has unread data."""
        raise NotImplementedError

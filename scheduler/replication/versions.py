"""Keep commands that some replica cannot apply out of the log during a rolling upgrade.

See "Upgrades" in scheduler/DESIGN.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from cluster.constant_functions import always_zero
from cluster.serialization.decoding import DECODE_ERRORS
from raft.core.log import Log
from raft.errors import Overloaded
from raft.messages import COMMAND
from scheduler.errors import BadCommand, CommandTooNew, NotUpgraded
from scheduler.model import commands
from scheduler.state import ClusterState


class VersionGate:
    """Validate every proposal, local or forwarded, before the leader appends it.

    The version of the log rises only while every member is connected and supports the new one. A member that is
    disconnected may be an old one that is restarting. The version never falls: a replica that does not support it
    cannot follow the log anyway, so it need not be waited for.

    Args:
        node: This replica's ID.
        others: Returns the newest command version of each other member, or None for one that is disconnected.
        reached: Returns the result of `log_version`.
        term: Returns the current Raft term.
        rules: `commands.RULES`.
        check: Returns the command to append. Raises a `SkerryError` to reject a well-formed command.
        stamp: Returns a command's `Envelope.stamp_us`. It may reject the command too.
        blind: Returns `Envelope.blind` for a command that has been accepted.
    """

    def __init__(
        self,
        node: str,
        others: Callable[[], Mapping[str, int | None]],
        *,
        reached: Callable[[], int | None] = always_zero,
        term: Callable[[], int] = always_zero,
        rules: int = commands.RULES,
        check: Callable[[commands.Command], commands.Command] = lambda command: command,
        stamp: Callable[[commands.Command], int] = lambda _: 0,
        blind: Callable[[], commands.Period | None] = lambda: None,
    ) -> None:
        self._node = node
        self._others = others
        self._check = check
        self._stamp = stamp
        self._blind = blind
        self._rules = rules
        self._reached = reached
        self._term = term
        self._admitted = (0, 0)
        """The term and version of the last proposal, which may still be queued and so not be in the log."""

    def admit(self, data: bytes) -> bytes:
        """Decode a proposal and encode it again with the newest rules that all replicas support.

        Re-encoding keeps bytes that the decoder skipped, such as unknown fields, out of the log.

        Raises:
            BadCommand: The command is invalid.
            NotUpgraded: A replica does not support the command, or is disconnected and may not.
        """
        try:
            envelope = commands.decode_envelope(data)
        except CommandTooNew:
            raise _not_upgraded([self._node]) from None
        except DECODE_ERRORS as error:
            raise BadCommand.because(error) from None
        command = envelope.command
        holds_jobs = isinstance(
            command, commands.SubmitJob | commands.SubmitJobs | commands.Once | commands.ChangeMember
        )
        if holds_jobs and len(data) > commands.COMMAND_BYTES_MAX:
            raise BadCommand.because(f"it is larger than {commands.COMMAND_BYTES_MAX} bytes")
        version = self._entry_version(max(envelope.version, commands.version_of(command)))
        command = self._check(command)
        entry = commands.encode(command, version, self._stamp(command), self._blind())
        self._admitted = (self._term(), version)
        return entry

    def _entry_version(self, needed: int) -> int:
        """Return the version of the next entry, which is at least `needed`. Raises NotUpgraded."""
        floor = self._floor()
        if floor is not None and floor >= max(needed, self._rules):
            return floor
        # A cluster without any command is being installed, not upgraded. In any other, a disconnected member is
        # only known to support the version that the log has reached.
        assumed = commands.VERSION if floor is None else max(floor, 1)
        others = self._others()
        supported = {node: max(newest or assumed, floor or 0) for node, newest in others.items()}
        behind = sorted(node for node, newest in supported.items() if newest < needed)
        if old := [node for node in behind if others[node] is not None]:
            raise _not_upgraded(old)
        if behind:
            raise NotUpgraded(
                f"this command needs all replicas to be upgraded, but the leader cannot reach {', '.join(behind)}",
                hint="start each replica with the new version, or remove it with `skerry member remove`",
            )
        return max(needed, min([self._rules, *supported.values()]))

    def _floor(self) -> int | None:
        term, version = self._admitted
        return version if version and term == self._term() else self._reached()


def log_version(log: Log, state: ClusterState) -> int | None:
    """Return the version that a leader's log has reached, or None if it has never held a command.

    A new leader may not have applied its predecessor's last entries, so the state alone would not tell.

    Raises:
        Overloaded: Only the snapshot knows, and it is still being loaded.
    """
    for index in range(log.last_index, log.base_index, -1):
        entry = log.entry(index)
        if entry.kind == COMMAND:
            return commands.version_in(entry.data)
    if state.index < log.base_index:
        raise Overloaded("this replica is still loading its snapshot", hint="retry shortly")
    return state.store.log_version if log.base_index else None


def _not_upgraded(replicas: list[str]) -> NotUpgraded:
    return NotUpgraded(
        f"{', '.join(replicas)} cannot apply this command: it needs a newer version of Skerry",
        hint="upgrade all replicas first; `skerry status` shows their versions",
    )

"""Keep commands that some replica cannot apply out of the log during a rolling upgrade.

See "Upgrades" in scheduler/DESIGN.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from scheduler.errors import BadCommand, CommandTooNew, NotUpgraded
from scheduler.model import commands
from skerry.base.decoding import DECODE_ERRORS


class VersionGate:
    """Validate every proposal, local or forwarded, before the leader appends it.

    Only connected replicas count. A disconnected one may return upgraded. If it does not, it stops at the first unknown
    command without losing data.

    Args:
        node: This replica's ID.
        others: Returns the newest command version of each connected replica.
        rules: `commands.RULES`.
        check: Raises a `SkerryError` to reject a well-formed command.
        stamp: Returns a command's `Envelope.stamp_us`. It may reject the command too.
    """

    def __init__(
        self,
        node: str,
        others: Callable[[], Mapping[str, int]],
        *,
        rules: int = commands.RULES,
        check: Callable[[commands.Command], None] = lambda _: None,
        stamp: Callable[[commands.Command], int] = lambda _: 0,
    ) -> None:
        self._node = node
        self._others = others
        self._check = check
        self._stamp = stamp
        self._rules = rules

    def admit(self, data: bytes) -> bytes:
        """Decode a proposal and encode it again with the newest rules that all replicas support.

        Re-encoding keeps bytes that the decoder skipped, such as unknown fields, out of the log.

        Raises:
            BadCommand: The command is invalid.
            NotUpgraded: A replica does not support the command.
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
        version = max(envelope.version, commands.version_of(command))
        known = self._others()
        if behind := sorted(node for node, newest in known.items() if newest < version):
            raise _not_upgraded(behind)
        self._check(command)
        return commands.encode(command, max(version, min([self._rules, *known.values()])), self._stamp(command))


def _not_upgraded(replicas: list[str]) -> NotUpgraded:
    return NotUpgraded(
        f"{', '.join(replicas)} cannot apply this command: it needs a newer version of Skerry",
        hint="upgrade all replicas first; `skerry status` shows their versions",
    )

"""What may be written into the log while the replicas run different programs (scheduler/DESIGN.md, Upgrades).

Owns: the refusal of a command that some replica would have to stop over, and by which version an entry is applied.
Must not know: how replicas tell what they know (`cluster.framing.Hello`), or what a command does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raft.messages import UNREADABLE
from scheduler import commands
from scheduler.errors import BadCommand, CommandTooNew, NotUpgraded

SILENT = 6
"""What programs know that do not say it."""


class Agreement:
    """Validate every proposal, local or forwarded, before the leader appends it.

    Only replicas that are linked to it count: nothing is committed without a majority, and who is away may come back
    with another program.  If not, it stops over what it does not know, and loses nothing.

    Args:
        node: this replica's id.
        others: the newest version that each other replica knows that is linked to this one; 0: it does not say.
        rules: `commands.RULES`.
        check: raises a `SkerryError` to reject a well-formed command.
    """

    def __init__(
        self,
        node: str,
        others: Callable[[], Mapping[str, int]],
        *,
        rules: int = commands.RULES,
        check: Callable[[commands.Command], None] = lambda _: None,
    ) -> None:
        self._node = node
        self._others = others
        self._check = check
        self._rules = rules

    def admitted(self, data: bytes) -> bytes:
        """Decode a proposal fully and encode it again, with the newest rules that all replicas know.

        Encoding it again keeps bytes that the decoder skipped, such as unknown fields, out of the log.

        Raises:
            BadCommand: it is not a valid command.
            NotUpgraded: a replica would stop over it.
        """
        try:
            envelope = commands.opened(data)
        except CommandTooNew:
            raise _not_upgraded([self._node]) from None
        except UNREADABLE as error:
            raise BadCommand.because(error) from None
        command = envelope.command
        if isinstance(command, commands.SubmitJob | commands.Once) and len(data) > commands.COMMAND_BYTES_MAX:
            raise BadCommand.because(f"it is larger than {commands.COMMAND_BYTES_MAX} bytes")
        version = max(envelope.version, commands.version_of(command))
        known = {node: told or SILENT for node, told in self._others().items()}
        if behind := sorted(node for node, newest in known.items() if newest < version):
            raise _not_upgraded(behind)
        self._check(command)
        return commands.encode(command, max(version, min([self._rules, *known.values()])))


def _not_upgraded(replicas: list[str]) -> NotUpgraded:
    return NotUpgraded(
        f"{', '.join(replicas)} would not understand this: a replica of an older program stops over it",
        hint="upgrade all replicas first; `skerry status` shows what each one runs",
    )

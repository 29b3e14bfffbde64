"""Validate every proposal, local or forwarded, before the leader appends it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import Struct

from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.errors import BadCommand, CommandTooNew, Upgrading
from scheduler.model import commands

_HOLD_JOBS: Final = (commands.SubmitJob, commands.SubmitJobs, commands.Once, commands.ChangeMember)


class Admission(Struct, frozen=True):
    """Turns proposals into the data of log entries.

    Attributes:
        is_upgrading: Returns whether the state still waits for `commands.UpgradeState`.
        check: Returns the command to append. Raises a `SkerryError` to reject a well-formed command.
        stamp: Returns a command's `Envelope.stamp_us`. It may reject the command too.
        blind: Returns `Envelope.blind` for a command that has been accepted.
    """

    is_upgrading: Callable[[], bool] = lambda: False
    check: Callable[[commands.Command], commands.Command] = lambda command: command
    stamp: Callable[[commands.Command], int] = lambda _: 0
    blind: Callable[[], commands.Period | None] = lambda: None

    def admit(self, data: bytes) -> bytes:
        """Decode a proposal, check it and encode it again.

        An entry that cannot be decoded would stop every replica. Re-encoding also keeps bytes that the decoder skipped,
        such as unknown fields, out of the log.

        Raises:
            BadCommand: The command is invalid.
            Upgrading: No replica would apply the command.
        """
        try:
            command = commands.decode(data)
        except (CommandTooNew, *DECODE_ERRORS) as error:
            raise BadCommand.because(error) from None
        if isinstance(command, commands.UpgradeState):
            return commands.encode(command)  # the other checks would read the state that it is about to replace
        if self.is_upgrading():
            raise Upgrading.now()
        if isinstance(command, _HOLD_JOBS) and len(data) > commands.COMMAND_BYTES_MAX:
            raise BadCommand.because(f"it is larger than {commands.COMMAND_BYTES_MAX} bytes")
        command = self.check(command)
        stamp_us = min(max(self.stamp(command), 0), commands.STAMP_US_MAX)  # a clock can be set to any year
        return commands.encode(command, stamp_us=stamp_us, blind=self.blind())

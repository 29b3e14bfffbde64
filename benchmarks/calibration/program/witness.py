"""The ground truth: a buggy member logs ``BUG: ...`` once it has done damage that a client or an operator can see."""

import os
import time
from typing import NoReturn

from .store import PRIMARY, WRITES, Entry, Journal, Message, Store, entry_of

MARKER = "BUG: "
FACT = "fact: "
"""Starts a line that proves damage only together with the lines of other members."""


class Witness(Store):
    """A correct member that records what its clients were told, so that a bug can prove its damage.

    A response may have a ``damage`` field. It is not sent, and is reported once the client has received the response.
    """

    def __init__(self, index: int, model: str) -> None:
        super().__init__(index, model)
        self.receipts = Journal("receipts")
        # For each write of a local client, a time by which its `ok` was in the history. All members share a clock.
        self.acknowledged_s: dict[Entry, float] = dict.fromkeys(self.receipts.load(), time.time())
        self.triggered = False
        self.reported = False

    def on_peer_lost(self, peer: int) -> None:
        # A timeout before the first write comes from a slow machine, and not from the fault.
        if self.entries and not self.triggered:
            self.on_trigger()
            self.triggered = True

    def on_trigger(self) -> None:
        """React to the first loss of a peer."""

    @property
    def is_triggered_primary(self) -> bool:
        """Whether this is the primary, and it has ever lost a backup."""
        return self.triggered and self.index == PRIMARY

    @property
    def is_triggered_backup(self) -> bool:
        """Whether this is a backup, and it has ever lost the primary."""
        return self.triggered and self.index != PRIMARY

    def on_received(self, request: Message, response: Message) -> None:
        if "damage" in response:
            self.report(response["damage"])
        if request["f"] in WRITES and response["type"] == "ok":
            with self.lock:
                self.receipts.append(entry_of(request))
                self.acknowledged_s[entry_of(request)] = time.time()

    def acknowledged(self) -> list[Entry]:
        """Return the writes that local clients saw succeed, oldest first."""
        with self.lock:
            return list(self.acknowledged_s)

    def report(self, damage: str) -> None:
        """Log the first damage."""
        if not self.reported:
            self.reported = True
            print(MARKER + damage, flush=True)

    def crash(self, reason: str, status: int = 1) -> NoReturn:
        """Exit, from any thread."""
        self.report(f"exits with {status}: {reason}")
        os._exit(status)

"""The signs of crashes that leave a member's main process running, and the places where nobody could look. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct

from agents.faults.protocol import ChildCrash
from chaos.redaction import hide
from chaos.verdict import crash_logs

SIGNS_MAX: Final = 40
"""Of one kind, for each container. The first and the last are kept, so a noisy start cannot hide a later crash."""
LINE_LENGTH_MAX: Final = 1000


class Sign(Struct, frozen=True):
    """One sign of a crash, at a Unix time.

    Attributes:
        source: The kernel saw a crash (``kernel``), or a process that was killed on purpose (``deliberate``). Or `line`
            reports a death (``log``), looks like one (``panic``), or matches the scenario's `pattern`.
    """

    source: Literal["kernel", "deliberate", "log", "panic", "pattern"]
    allocation: str
    container: str
    at: float
    signal: int = 0
    line: str = ""
    pattern: str = ""


class Gap(Struct, frozen=True):
    """A period in which the signs of an allocation or a job may be missing."""

    subject: str
    since_s: float
    until_s: float
    why: str


class CrashEvidence:
    """Collects the signs while a system runs. It sees every line, also those that the run does not keep.

    Attributes:
        kernel_gaps: For each node, why it did not see every process, or "" if it did.
        unread: The parts of the logs that were not read.
        dropped: The periods with more signs than are kept.
    """

    def __init__(self, patterns: Sequence[str]) -> None:
        self.patterns = patterns
        self.kernel_gaps: dict[str, str] = {}
        self.unread: list[Gap] = []
        self.dropped: dict[object, Gap] = {}
        self._signs: defaultdict[object, list[Sign]] = defaultdict(list)

    @property
    def signs(self) -> list[Sign]:
        """The signs that were kept, in order."""
        return sorted((sign for signs in self._signs.values() for sign in signs), key=lambda sign: sign.at)

    def add_crash(self, crash: ChildCrash) -> None:
        """Add what a kernel saw."""
        source: Final = "deliberate" if crash.is_deliberate else "kernel"
        self._add(Sign(source, crash.allocation, crash.container, crash.at, crash.signal))

    def add_line(self, allocation: str, container: str, at: float, text: str) -> None:
        """Search one line of a log."""
        line = text[:LINE_LENGTH_MAX]
        pattern = next((pattern for pattern in self.patterns if crash_logs.matches(pattern, text)), "")
        number = crash_logs.reported_signal(line)
        if pattern:
            self._add(Sign("pattern", allocation, container, at, line=_excerpt(text), pattern=pattern))
        elif number or crash_logs.reports_exit(line):
            self._add(Sign("log", allocation, container, at, number, _excerpt(text)))
        elif crash_logs.reports_panic(line):
            self._add(Sign("panic", allocation, container, at, line=_excerpt(text)))

    def _add(self, sign: Sign) -> None:
        kind = sign.source, sign.allocation, sign.container, sign.signal
        signs = self._signs[kind]
        signs.append(sign)
        if len(signs) > SIGNS_MAX:
            dropped = signs.pop(SIGNS_MAX // 2)
            if sign.source != "deliberate":
                since_s = self.dropped[kind].since_s if kind in self.dropped else dropped.at
                self.dropped[kind] = Gap(sign.allocation, since_s, dropped.at, "it had too many signs of crashes")


def _excerpt(text: str) -> str:
    return hide(text)[:LINE_LENGTH_MAX]  # a secret that was cut would no longer be recognised

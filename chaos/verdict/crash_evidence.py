"""The signs of crashes that leave a member's main process running, and the places where nobody could look. No I/O."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct

from agents.faults.protocol import ChildCrash
from chaos.redaction import hide
from chaos.verdict import crash_logs

SIGNS_MAX: Final = 40
"""The most signs of one kind that are kept for a container.

The first and the last are kept, so a noisy start cannot hide a later crash.
"""
LINE_LENGTH_MAX: Final = 1000
EXIT_REPORT_S: Final = 2.0
"""A worker whose exit is logged this soon after a panic has died of it."""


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


class CrashSigns(Struct, frozen=True):
    """What a `CrashEvidence` has collected. `has_patterns` is whether the scenario has ``crash_patterns``."""

    signs: tuple[Sign, ...]
    kernel_gaps: dict[str, str]
    unread: tuple[Gap, ...]
    dropped: tuple[Gap, ...]
    has_patterns: bool


class _RecentLines(Struct):
    """What a container's log has shown so far."""

    last: str = ""
    panic_s: float = -math.inf
    stack_trace_s: float = -math.inf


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
        self._recent = defaultdict[tuple[str, str], _RecentLines](_RecentLines)

    @property
    def signs(self) -> list[Sign]:
        """The signs that were kept, in order."""
        return sorted((sign for signs in self._signs.values() for sign in signs), key=lambda sign: sign.at)

    def so_far(self) -> CrashSigns:
        """Return a copy of what was collected."""
        dropped = tuple(self.dropped.values())
        return CrashSigns(tuple(self.signs), dict(self.kernel_gaps), tuple(self.unread), dropped, bool(self.patterns))

    def add_crash(self, crash: ChildCrash) -> None:
        """Add what a kernel saw."""
        source: Final = "deliberate" if crash.is_deliberate else "kernel"
        self._add(Sign(source, crash.allocation, crash.container, crash.at, crash.signal))

    def add_line(self, allocation: str, container: str, at: float, text: str) -> None:
        """Search one line of a log."""
        line = text[:LINE_LENGTH_MAX]
        pattern = next((pattern for pattern in self.patterns if crash_logs.matches(pattern, text)), "")
        number = crash_logs.reported_signal(line)
        # An exit code alone proves nothing: PostgreSQL's workers exit with 1 whenever they are stopped.
        code, recent = crash_logs.worker_exit_code(line), self._recent[allocation, container]
        if pattern:
            self._add(Sign("pattern", allocation, container, at, line=_excerpt(text), pattern=hide(pattern)))
        elif number or crash_logs.reports_exit(line) or (code and abs(at - recent.panic_s) < EXIT_REPORT_S):
            self._add(Sign("log", allocation, container, at, number, _excerpt(text)))
        elif crash_logs.reports_panic(line, recent.last):
            recent.panic_s = at
            self._add(Sign("panic", allocation, container, at, line=_excerpt(text)))
        elif code in crash_logs.PANIC_CODES or (code and abs(at - recent.stack_trace_s) < EXIT_REPORT_S):
            self._add(Sign("panic", allocation, container, at, line=_excerpt(text)))
        elif crash_logs.begins_stack_trace(line):
            recent.stack_trace_s = at
        recent.last = line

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

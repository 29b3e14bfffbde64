"""Tell a system that is slow from one that is stuck, and set the time limits after the faults accordingly.

Using the CPU is no sign of progress, because a livelock does that too. Neither is a log that only repeats errors.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import Final

from chaos.verdict.claims import Claim
from chaos.verdict.stalls import SAMPLE_S, Deadline, Sign, StallMeter, describe_stall

RISES_MIN: Final = 2
"""A number that has grown this often is a counter."""
SHAPES_MAX: Final = 10_000
TEXT_LENGTH_MAX: Final = 300
EXTENSION_S_MIN: Final = 5.0
"""Logs are read only every few seconds."""
CPU_SHARE_MIN: Final = 0.25
"""A system that had the CPU for this share of its time limit could have shown some progress."""

_RECOVERY: Final = re.compile(
    r"\b((re)?load(ing|ed)|replay|recover|redo\b|restor|rebuil|catch(ing)?[ -]up|resync|starting up|warming up"
    r"|receiving ist|state transfer|(appl|sync)\w* \d+(/| of )\d)"
)
_AT_WORK: Final = re.compile(
    r"(?<!error )(?<!while )(?<!failed )(?<!stuck )"
    r"\b(loading|replaying|recovering|restoring|rebuilding|(catching|starting|warming) up|in recovery mode)\b(?! fail)"
)
"""Redis and PostgreSQL give one such answer until they are done, so nothing tells a slow recovery from a stuck one."""
_OTHER_WORK: Final = re.compile(r"\b(appl(y|ied)|sync|scan|progress)|\d ?%|\d(/| of )\d")
_ERROR: Final = re.compile(r"\b(error|fail|fatal|panic|cannot|could not|unable|refused|timed out|timeout)")
_RETRY: Final = re.compile(r"\b(retry|retries|attempt|try\b|waiting|stuck|stalled)")
_INCIDENTAL: Final = re.compile(
    r"""
      \d\d:\d\d(:\d\d)?([.,]\d+)?                       # a time of day
    | \b1\d{9}(\d{3})*(\.\d+)?\b                        # a Unix time
    | \[\ *[\d.]+\] | ^\d+[.:]\d*                       # a process ID or an uptime
    | \b(\d+(\.\d+)?\ ?(h|m|[mnuµ]?s|secs?|seconds?)){1,3}\b  # a duration
    """,
    re.VERBOSE,
)
_NUMBER: Final = re.compile(r"\b[a-f]*\d[\da-f]*\b|\d+")
_COUNTDOWN: Final = re.compile(r"%?( \w+)? (remaining|left|behind|to go)\b")


class ProgressReader:
    """Recognise log lines and responses such as ``replayed 300 of 900 entries`` and ``LOADING``.

    Args:
        routine: What the system logged or answered while it was healthy. Such lines say nothing about a recovery.
    """

    def __init__(self, routine: Iterable[str] = ()) -> None:
        self._routine = {_parse(text)[0] for text in routine}
        self._records: dict[tuple[str, str], tuple[list[int], int]] = {}
        """By member and shape: the furthest numbers, and how often they have risen."""

    def read(self, member: str, text: str, *, is_response: bool = False) -> Sign | None:
        """Return what a text shows. A response is a failure anyway, so it may call itself an error."""
        lowered = text[:TEXT_LENGTH_MAX].lower()
        is_recovery = bool(_RECOVERY.search(lowered))
        if not is_recovery and not _OTHER_WORK.search(lowered):
            return None
        shape, numbers = _parse(text)
        if not is_response and (shape in self._routine or _ERROR.search(shape)):
            return None
        is_counting = not _RETRY.search(shape) and self._is_counting((member, shape), numbers)
        is_at_work = is_response and shape not in self._routine and _AT_WORK.search(lowered)
        if is_at_work or (is_recovery and is_counting):
            return "advancing"
        return "busy" if is_counting or (is_recovery and is_response) else None

    def _is_counting(self, key: tuple[str, str], numbers: list[int]) -> bool:
        if key not in self._records:
            if len(self._records) < SHAPES_MAX:
                self._records[key] = numbers, 0
            return False
        furthest, rises = self._records[key]
        if numbers <= furthest:  # a crash loop replays the same entries again and again
            return False
        self._records[key] = numbers, rises + 1
        return rises + 1 >= RISES_MIN


def _parse(text: str) -> tuple[str, list[int]]:
    """Split a text into its shape and its numbers, which are only fit for comparisons: higher means further."""
    text = _INCIDENTAL.sub("", text[:TEXT_LENGTH_MAX].lower())
    numbers = []
    for number in _NUMBER.finditer(text):
        direction = -1 if _COUNTDOWN.match(text, number.end()) else 1
        numbers.append(direction * int(number[0], 16))
    return _NUMBER.sub("#", text), numbers


class ProgressDeadline(Deadline):
    """A deadline whose miss is excused by progress, and by a stall only if that left hardly any CPU time."""

    stretch_max = 3
    setting = "system.converge_timeout"

    def __init__(self, limit_s: float, stalls: StallMeter) -> None:
        super().__init__(limit_s, stalls)
        self._advanced_s = -math.inf
        self._advance = ""

    def note_progress(self, sign: Sign, description: str) -> None:
        """See `Deadline.note_progress`."""
        if sign == "advancing":
            self._advanced_s, self._advance = self.elapsed_s, description

    @property
    def excuse(self) -> str:
        """Why the miss does not show that the system is stuck, or ""."""
        if self.is_advancing:
            return f"the system seemed to be still making progress ({self._advance}); raise {self.setting}"
        is_starved = self.has_passed and self._unstalled_s < self._cpu_needed_s
        return describe_stall(self._stall_s, self.elapsed_s) if is_starved else ""

    @property
    def is_advancing(self) -> bool:
        """Whether the system got further in the second half of the wait."""
        return self._advanced_s > self.elapsed_s / 2

    @property
    def _cpu_needed_s(self) -> float:
        return CPU_SHARE_MIN * self.limit_s


class RecoveryDeadline(ProgressDeadline):
    """A deadline that each sign of progress also postpones."""

    stretch_max = 5
    setting = "system.timeout"

    def __init__(self, limit_s: float, stalls: StallMeter) -> None:
        super().__init__(limit_s, stalls)
        self._busy_until_s = -math.inf

    def note_progress(self, sign: Sign, description: str) -> None:
        """See `Deadline.note_progress`."""
        super().note_progress(sign, description)
        self._busy_until_s = self._unstalled_s + max(self.limit_s / 2, EXTENSION_S_MIN)
        self._allowed_s = max(self.limit_s, self._busy_until_s)

    @property
    def _is_busy(self) -> bool:
        return self._unstalled_s + SAMPLE_S < self._busy_until_s

    @property
    def is_advancing(self) -> bool:
        """Whether it also was still busy at the end."""
        return self._is_busy and super().is_advancing

    @property
    def _cpu_needed_s(self) -> float:
        return self.limit_s if self._is_busy else super()._cpu_needed_s

    def claim(self, name: str, summary: str, *, is_met: bool, met_after_s: float | None = None) -> Claim:
        """See `Deadline.claim`. A system that kept making progress is not late."""
        if is_met and self._is_busy and self.elapsed_s > self.limit_s:
            return Claim(name, "liveness", "held", f"{summary}; its progress extended {self.setting}")
        return super().claim(name, summary, is_met=is_met, met_after_s=met_after_s)

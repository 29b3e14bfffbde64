"""Reduce the JSON lines of the Antithesis SDKs to the first occurrence of each fact. The lines are untrusted.

Antithesis documents their format under "Fallback SDK".
"""

from __future__ import annotations

import json
import re
from collections import Counter
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

TEXT_BYTES_MAX: Final = 2000
COMMANDS_BYTES_MAX: Final = 16_000
RECORDS_MAX: Final = 3000
"""The most records for each outcome, so that a flood of other assertions leaves room for the violations."""
_OTHER_EVENT: Final = re.compile(rb'\s*\{\s*"[^"]*"')

AssertionKind = Literal["always", "alwaysOrUnreachable", "unreachable", "sometimes", "reachable"]
Outcome = Literal["declared", "missed", "held", "violated"]
"""In rising order of precedence. `missed` is a `sometimes` whose condition was false."""


class Record(Struct, frozen=True):
    """The first time that an assertion had an outcome.

    Attributes:
        at: Its file's modification time, in Unix seconds.
        commands: The test commands that can reach it, if Skerry's scan found that nothing else can.
    """

    kind: AssertionKind
    message: str
    outcome: Outcome
    allocation: str
    at: float
    file: str = ""
    line: str = ""
    details: str = ""
    commands: tuple[str, ...] = ()


class AssertionReport(Struct):
    """What the members on one node have written.

    Attributes:
        reader: Changes when the agent restarts, and `records` starts again.
        members: For each allocation that has started here, whether its output can be collected.
        python_members: The allocations that have loaded the Python SDK.
        gap: Why an assertion may have been lost.
        backlog: Describes output that a later report may still cover.
    """

    reader: str = ""
    records: list[Record] = []
    members: dict[str, bool] = {}
    python_members: set[str] = set()
    is_setup_complete: bool = False
    gap: str = ""
    backlog: str = ""


class _Assertion(Struct, frozen=True):
    assert_type: Literal["always", "sometimes", "reachability"]
    message: str
    hit: bool
    must_hit: bool
    condition: bool
    location: dict[str, Any] | None = None
    details: Any = None
    skerry_commands: tuple[str, ...] = ()

    def meaning(self) -> tuple[AssertionKind, Outcome]:
        """Return the assertion's kind, and the outcome that applies if the assertion was hit."""
        if self.assert_type == "reachability":
            return ("reachable", "held") if self.must_hit else ("unreachable", "violated")
        if self.assert_type == "sometimes":
            return "sometimes", "held" if self.condition else "missed"
        return "always" if self.must_hit else "alwaysOrUnreachable", "held" if self.condition else "violated"


class Parser:
    """Adds lines to `report`. A repeated line changes nothing, so a file can be read again."""

    def __init__(self, report: AssertionReport) -> None:
        self._report = report
        self._seen: set[tuple[AssertionKind, str, Outcome, tuple[str, ...]]] = set()
        self._counts = Counter[Outcome]()

    def add(self, line: bytes, allocation: str, at_s: float) -> bool:
        """Add a line. Return False if it is unreadable, and may have been an assertion."""
        try:
            # msgspec would refuse NaN and lone surrogates, which Python's SDK can write into the details.
            match json.loads(line.decode(errors="replace"), strict=False):
                case {"antithesis_assert": fields}:
                    self._add_assertion(msgspec.convert(fields, _Assertion), allocation, at_s)
                case {"assert_type": _, "must_hit": _} as fields:  # early SDKs
                    self._add_assertion(msgspec.convert(fields, _Assertion), allocation, at_s)
                case {"antithesis_setup": {"status": "complete"}}:
                    self._report.is_setup_complete = True
                case {"antithesis_sdk": {"language": {"name": "Python"}}}:
                    self._report.python_members.add(allocation)
        except (ValueError, RecursionError, msgspec.ValidationError):
            is_other_event = _OTHER_EVENT.match(line) is not None and b"assert" not in line
            return is_other_event or not line.strip()
        return True

    def _add_assertion(self, assertion: _Assertion, allocation: str, at_s: float) -> None:
        kind, outcome = assertion.meaning()
        outcome = outcome if assertion.hit else "declared"
        message = _clip(assertion.message)
        commands = assertion.skerry_commands
        if assertion.hit or len(json.dumps(commands)) > COMMANDS_BYTES_MAX:
            commands = ()
        if (kind, message, outcome, commands) in self._seen:
            return
        if self._counts[outcome] >= RECORDS_MAX:
            self._report.gap = f"there are more than {RECORDS_MAX} assertions; keep values out of their messages"
            return
        location = assertion.location or {}
        file, line = _clip(location.get("file") or ""), _clip(location.get("begin_line") or "")
        details = _clip(json.dumps(assertion.details, ensure_ascii=False)) if assertion.details else ""
        self._seen.add((kind, message, outcome, commands))
        self._counts[outcome] += 1
        self._report.records.append(
            Record(kind, message, outcome, allocation, at_s, file, line, details, tuple(map(_clip, commands)))
        )


def _clip(value: object) -> str:
    return str(value).encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore")

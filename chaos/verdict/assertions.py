"""Turn a system's own assertions into claims, with the meaning that Antithesis documents for each kind."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Final, get_args

from msgspec.structs import replace

from agents.faults.assertions.records import RECORDS_MAX, AssertionKind, Outcome, Record
from chaos.redaction import hide
from chaos.trace.members import member_name
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import ASSERTIONS, Claim, validity_claim
from scheduler.jobspec.compose.project import listed

PREFIXES: Final = tuple(f"{kind}: " for kind in get_args(AssertionKind))
"""How the names of their claims begin."""
SCOPE_NOTE: Final = (
    "assertions cover only the processes that kept the SDK's environment variables; env -i, su - and sudo remove them"
)
"""An SDK without them discards its output, and leaves no sign that it was used."""
NAME_BYTES_MAX: Final = 200
DETAILS_BYTES_MAX: Final = 1000
VIOLATIONS_MAX: Final = 200
COMMANDS_MAX: Final = 1000
_PRECEDENCE: Final = get_args(Outcome)[::-1]


class Assertions:
    """The evidence of one run.

    Attributes:
        records: The record that decides each assertion, by the name of its claim.
        without_catalog: The jobs that use the Python SDK, but whose source could not be scanned.
        uncollected: The members whose runtime cannot give them the output files.
    """

    def __init__(self) -> None:
        self.records: dict[str, Record] = {}
        self.without_catalog: list[str] = []
        self.uncollected: list[str] = []
        self._gap = ""

    def add(self, record: Record) -> None:
        """Add a record from any node. Assertions of one kind with the same message are one property."""
        message = _printable(record.message, NAME_BYTES_MAX)
        if message != hide(record.message):  # keep apart the messages that now look alike
            message += f" #{zlib.crc32(hide(record.message).encode()):08x}"
        name = f"{record.kind}: {message}"
        room = RECORDS_MAX + (VIOLATIONS_MAX if record.outcome == "violated" else 0)
        if name in self.records or len(self.records) < room:
            self.records[name] = _merge(self.records.get(name, record), record)
        else:
            self.add_gap(f"there are more than {RECORDS_MAX} assertions")

    def add_gap(self, reason: str) -> None:
        """Record why an assertion may have been lost, unless `reason` is empty."""
        self._gap = self._gap or reason

    def claims(self, test_commands: Mapping[str, int]) -> list[Claim]:
        """Return a claim for each assertion, and one about the evidence. A system without assertions has none.

        Args:
            test_commands: How often each command ran, among those that some seed would choose. Empty without a suite.
        """
        problems = [f"assertions may be missing: {self._gap}"] if self._gap else []
        if self.records and self.uncollected:
            problems.append(f"assertions cannot be collected from {', '.join(self.uncollected)}")
        warnings = tuple(
            f"to list its unreached assertions, {job} needs python3 and its source in /opt/antithesis/catalog"
            for job in self.without_catalog
        )
        if not self.records:
            problems, warnings = [*problems, *warnings], ()
            if not problems:
                return []
        whole = validity_claim(
            ASSERTIONS, f"the members reported {pluralise(len(self.records), 'assertion')}", problems
        )
        # The search shrinks toward the first violation, which is the closest to the cause.
        ordered = sorted(self.records.items(), key=lambda item: _rank(item[1]))
        return [*(_claim(name, record, test_commands) for name, record in ordered), replace(whole, warnings=warnings)]


def is_waived(name: str, waivers: Iterable[str]) -> bool:
    """Return whether ``expect.waive`` covers a claim. Its entries for assertions may be globs."""
    return any(name == waiver or fnmatchcase(name, waiver) for waiver in waivers)


def _rank(record: Record) -> tuple[int, float]:
    return _PRECEDENCE.index(record.outcome), record.at


def _merge(known: Record, new: Record) -> Record:
    # The same message may also be in other commands, or in the system itself.
    commands = {*known.commands, *new.commands}
    is_only_in_commands = known.commands and new.commands and len(commands) <= COMMANDS_MAX
    return replace(min(known, new, key=_rank), commands=tuple(sorted(commands)) if is_only_in_commands else ())


def _claim(name: str, record: Record, test_commands: Mapping[str, int]) -> Claim:
    member = member_name(record.allocation)
    location = _printable(f"{record.file}:{record.line}".strip(":"), NAME_BYTES_MAX)
    where = f" ({location})" if location else ""
    if record.outcome == "violated":
        summary = f"{'reached' if record.kind == 'unreachable' else 'false'} in {member}{where}"
        details = (_printable(record.details, DETAILS_BYTES_MAX),) if record.details else ()
        return Claim(name, "safety", "violated", summary, details, at_s=record.at, member=member)
    must_be_reached = record.kind in ("always", "sometimes", "reachable")
    if record.outcome == "held":
        summary = {"sometimes": f"true in {member}", "reachable": f"reached in {member}"}.get(
            record.kind, "never reported false"
        )
        return Claim(name, "safety", "held", summary + where, is_reached=True if must_be_reached else None)
    if test_commands and record.commands and not any(map(test_commands.get, record.commands)):
        commands = _printable(listed(record.commands), NAME_BYTES_MAX)
        # With `suite.template`, no run of a search could reach the assertions of the other templates.
        is_owed = must_be_reached and any(command in test_commands for command in record.commands)
        return Claim(name, "safety", "skipped", f"{commands} did not run{where}", is_reached=False if is_owed else None)
    summary = f"never reported {'true' if record.outcome == 'missed' else 'as reached'} in this run{where}"
    if must_be_reached:
        return Claim(name, "safety", "undecided", summary, is_reached=False)
    return Claim(name, "safety", "held", summary)


def _printable(text: str, bytes_max: int) -> str:
    whole = "".join(character if character.isprintable() else "?" for character in hide(text))
    start = whole.encode()[:bytes_max].decode(errors="ignore")
    return whole if start == whole else f"{start}..."

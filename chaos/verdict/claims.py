"""A verdict is a list of claims. A run passes if all of them held, fails if one is violated, and else is unknown."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

Status = Literal["held", "violated", "undecided", "skipped"]
"""A claim is `skipped` if Skerry chose not to run the code that makes it."""
Kind = Literal["safety", "liveness", "validity"]

RECOVERED: Final = "recovered"
NO_CRASH: Final = "no-crash"
CONVERGED: Final = "converged"
EXERCISED: Final = "exercised"
CHECK: Final = "check"
HARNESS: Final = "harness"
HEALED: Final = "healed"
"""A run has this claim, undecided, only if one of its faults may still be in place."""
UNDISTURBED: Final = "undisturbed"
"""A run has this claim, undecided, only if another client had a fault on its system or on the cluster."""
COMPLETE_HISTORY: Final = "complete-history"
"""A custom model has this claim, undecided, only if its history may mislead the user's check."""
STEPS: Final = "steps"
"""A run has this claim only if it ran a command or applied a file."""
ASSERTIONS: Final = "assertions"
"""A run has this claim only if its system uses assertions: all of them could be read."""
WAIVABLE: Final = (RECOVERED, NO_CRASH, CONVERGED, EXERCISED, ASSERTIONS)
"""The default claims that ``expect.waive`` can name, besides the model's property."""
INTERRUPTED: Final = "the run was interrupted"
STATUS_OF: Final[dict[bool | None, Status]] = {True: "held", False: "violated", None: "undecided"}


class Claim(Struct, frozen=True):
    """One thing that a run must show.

    Attributes:
        kind: `safety` if something must never happen, `liveness` if something must happen in time, and `validity` if
            the claim is about the experiment itself.
        summary: What was observed, in one line.
        evidence: Further lines, such as operations or the end of a log.
        waived: The scenario waives the claim, so its status does not count.
        at_s: For a violated claim, the Unix time at which to start reading the trace.
        member: The member of the system that the violation concerns first, if any.
        warnings: Why the test was weak, and how to strengthen it. They do not change the status.
        is_reached: For a claim that only one run of a search needs to reach, whether this run did.
        is_cut_short: It is undecided, and the run was interrupted or ended early.
    """

    name: str
    kind: Kind
    status: Status
    summary: str
    evidence: tuple[str, ...] = ()
    waived: bool = False
    at_s: float | None = None
    member: str = ""
    warnings: tuple[str, ...] = ()
    is_reached: bool | None = None
    is_cut_short: bool = False

    @property
    def counts(self) -> bool:
        """Whether the verdict depends on the claim."""
        return not self.waived and self.status != "skipped"

    @property
    def label(self) -> str:
        """The status, with the waiver if there is one."""
        return f"waived ({self.status})" if self.waived else self.status

    @property
    def reason(self) -> str:
        """The summary, so that it can be read without the claim's name beside it."""
        if self.summary.startswith(self.name) or self.kind == "validity":
            return self.summary
        return f"{self.name}{' could not be decided' if self.status == 'undecided' else ''}: {self.summary}"

    @property
    def warning_lines(self) -> list[str]:
        """The warnings, for plain text."""
        return [f"warning: {warning}" for warning in self.warnings]

    def excused(self, excuse: str) -> Claim:
        """Return the claim as undecided if it is violated and `excuse` names a cause outside the system."""
        if not excuse or self.status != "violated":
            return self
        return replace(self, status="undecided", summary=f"{self.summary.removesuffix('.')}; but {excuse}")

    def cut_short(self, why: str) -> Claim:
        """Return a claim about the whole run as undecided, unless it is violated or `why` it ended too soon is ""."""
        if not why or self.status not in ("held", "undecided"):
            return self
        summary = f"{self.summary.removesuffix('.')}; {'but ' if self.status == 'held' else ''}{why}"
        return replace(self, status="undecided", summary=summary, is_cut_short=True)


def why_cut_short(ended_by: str, *, is_interrupted: bool) -> str:
    """Say why a run did not reach its end, or return "". See `RunResult` for the arguments."""
    if ended_by:
        return f"the run ended early, at a violation of {ended_by}"
    return INTERRUPTED if is_interrupted else ""


def unreached_claims(names: Iterable[str], decided: Iterable[Claim], why: str) -> list[Claim]:
    """Return an undecided claim for each of these waits that a run has not finished."""
    finished = {claim.name for claim in decided}
    return [Claim(name, "liveness", "undecided", why, is_cut_short=True) for name in names if name not in finished]


def validity_claim(name: str, summary: str, problems: Sequence[str]) -> Claim:
    """Return a claim about the experiment, which holds with `summary` unless there are problems."""
    if problems:
        return Claim(name, "validity", "undecided", problems[0], tuple(problems[1:]))
    return Claim(name, "validity", "held", summary)


def objections(claims: Iterable[Claim]) -> list[Claim]:
    """Return the claims that prevent a pass: violations first, and then the likely causes of undecided claims."""
    unmet = (claim for claim in claims if claim.status != "held" and claim.counts)
    causes = (UNDISTURBED, HEALED, HARNESS, STEPS, EXERCISED)
    return sorted(
        unmet,
        key=lambda claim: (
            claim.status != "violated",
            claim.is_reached is False,
            *(claim.name != name for name in causes),
        ),
    )


def decide(claims: Sequence[Claim]) -> Literal["pass", "fail", "unknown"]:
    """Return the verdict."""
    statuses = {claim.status for claim in claims if claim.counts}
    if "violated" in statuses:
        return "fail"
    return "pass" if statuses == {"held"} else "unknown"

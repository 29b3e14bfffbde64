"""Find the steps after which Skerry has fewer good copies ready than Kubernetes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from tests.conformance.rollouts.sequences import SETUP_WORDS, Outcome, Sequence, is_good


class Shortfall(Struct, frozen=True):
    """A step after which Skerry has fewer ready copies. The outcomes are those of all steps of the sequence."""

    sequence: Sequence
    step: int
    skerry: list[Outcome]
    kubernetes: list[Outcome]

    @property
    def choice(self) -> str | None:
        """The documented choice that accounts for it, if any. An event that changed nothing does not end it."""
        step = self.step
        if step and all(Counter(side[step]) == Counter(side[step - 1]) for side in (self.skerry, self.kubernetes)):
            return replace(self, step=step - 1).choice
        return next((name for name, applies in CHOICES.items() if applies(self)), None)

    def __str__(self) -> str:
        text = self.sequence.text_until(self.step)
        lines = [text]
        for step, event in enumerate(text.split()[SETUP_WORDS:], start=1):
            ours, theirs = _describe(self.skerry[step]), _describe(self.kubernetes[step])
            lines.append(f"  {event:<20} " + (ours if ours == theirs else f"Skerry: {ours}; Kubernetes: {theirs}"))
        return "\n".join(lines)


def _keeps_failing_copy(shortfall: Shortfall) -> bool:
    """Return whether a release on a full node made Kubernetes swap a good pod whose probes fail for a pending one."""
    step, steps = shortfall.step, shortfall.sequence.steps
    ours, theirs = shortfall.skerry[step], shortfall.kubernetes[step]
    if step == 0 or steps[step].deployment.release == steps[step - 1].deployment.release:
        return False
    is_unchanged = Counter(ours) == Counter(shortfall.skerry[step - 1])
    return is_unchanged and len(ours) == shortfall.sequence.room and _good(ours) >= _good(theirs)


CHOICES: dict[str, Callable[[Shortfall], bool]] = {"failing copy kept": _keeps_failing_copy}
"""The deliberate differences, by their names in docs/conformance.md."""


def ready(outcome: Outcome) -> int:
    return sum(copy.is_ready for copy in outcome)


def _good(outcome: Outcome) -> int:
    return sum(is_good(copy.release) for copy in outcome)


def shortfalls(sequence: Sequence, skerry: list[Outcome], kubernetes: list[Outcome]) -> list[Shortfall]:
    steps = range(len(sequence.steps))
    return [
        Shortfall(sequence, step, skerry, kubernetes) for step in steps if ready(skerry[step]) < ready(kubernetes[step])
    ]


def _describe(outcome: Outcome) -> str:
    counts = Counter(f"{copy.release}{'' if copy.is_ready else ' unready'}" for copy in outcome)
    return ", ".join(f"{count} {label}" for label, count in sorted(counts.items())) or "none"

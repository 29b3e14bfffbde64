"""Find the steps after which Skerry has fewer good copies ready than Kubernetes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from msgspec import Struct

from tests.conformance.rollouts.sequences import Outcome, Sequence


class Shortfall(Struct, frozen=True):
    """A step after which Skerry has fewer ready copies. The outcomes are those of all steps of the sequence."""

    sequence: Sequence
    step: int
    skerry: list[Outcome]
    kubernetes: list[Outcome]

    @property
    def choice(self) -> str | None:
        """The documented choice that accounts for it, if any."""
        return next((name for name, applies in CHOICES.items() if applies(self)), None)

    def __str__(self) -> str:
        lines = [self.sequence.text_until(self.step)]
        for name, outcomes in (("Skerry", self.skerry), ("Kubernetes", self.kubernetes)):
            lines.append(f"  {name:<11} {_describe(outcomes[self.step - 1])} -> {_describe(outcomes[self.step])}")
        return "\n".join(lines)


CHOICES: dict[str, Callable[[Shortfall], bool]] = {}
"""The deliberate differences, by their names in docs/conformance.md."""


def ready(outcome: Outcome) -> int:
    return sum(copy.is_ready for copy in outcome)


def shortfalls(sequence: Sequence, skerry: list[Outcome], kubernetes: list[Outcome]) -> list[Shortfall]:
    steps = range(len(sequence.steps))
    return [
        Shortfall(sequence, step, skerry, kubernetes) for step in steps if ready(skerry[step]) < ready(kubernetes[step])
    ]


def _describe(outcome: Outcome) -> str:
    counts = Counter(f"{copy.release}{'' if copy.is_ready else ' unready'}" for copy in outcome)
    return ", ".join(f"{count} {label}" for label, count in sorted(counts.items())) or "none"

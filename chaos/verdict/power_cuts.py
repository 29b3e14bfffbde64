"""Name the files that a power cut damaged, when the system crashed or did not recover."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from chaos.faults.proof import Proof
from chaos.redaction import hide
from chaos.trace.members import member_name
from chaos.verdict.claims import Claim

FILES_SHOWN: Final = 8

Damage = tuple[str, str, str]
"""A member, one of its files, and what happened to that file."""


def damaged_files(proofs: Iterable[Proof]) -> tuple[Damage, ...]:
    """Return the damage of these faults, the latest first."""
    return tuple(
        (member_name(allocation), hide(file), change)
        for proof in reversed(list(proofs))
        for allocation, files in proof.damaged_files.items()
        for file, change in files.items()
    )


def with_damaged_files(claim: Claim, damage: Sequence[Damage]) -> Claim:
    """Add the damage to a claim, unless that held."""
    if not damage or claim.status == "held":
        return claim

    def rank(entry: Damage) -> tuple[bool, bool]:
        # The summary quotes the last output of the member that is down, which often names the file.
        member, file, _ = entry
        return member != claim.member, file.rpartition("/")[2] not in claim.summary

    first, *others = (f"{file} of {member} {change}" for member, file, change in sorted(damage, key=rank))
    lines = [f"also in a power cut: {text}" for text in others[: FILES_SHOWN - 1]]
    if len(damage) > FILES_SHOWN:
        lines.append(f"and at least {len(damage) - FILES_SHOWN} more files")
    return replace(claim, summary=f"{claim.summary}; in the power cut, {first}", evidence=(*claim.evidence, *lines))

"""Name the files that a power cut damaged, when the system did not recover from it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from chaos.faults.proof import Proof
from chaos.trace.members import member_name
from chaos.verdict.claims import RECOVERED, Claim

FILES_SHOWN: Final = 8


def with_damaged_files(claim: Claim, proofs: Iterable[Proof]) -> Claim:
    """Add the damage to a failed `recovered`. Any other claim is returned as it is."""
    if claim.name != RECOVERED or claim.status == "held":
        return claim
    damage = [
        (member_name(allocation), file, change)
        for proof in reversed(list(proofs))
        for allocation, files in proof.damaged_files.items()
        for file, change in files.items()
    ]
    if not damage:
        return claim

    def rank(entry: tuple[str, str, str]) -> tuple[bool, bool]:
        # The summary quotes the last output of the member that is down, which often names the file.
        member, file, _ = entry
        return member != claim.member, file.rpartition("/")[2] not in claim.summary

    first, *others = (f"{file} of {member} {change}" for member, file, change in sorted(damage, key=rank))
    lines = [f"also in a power cut: {text}" for text in others[: FILES_SHOWN - 1]]
    if len(damage) > FILES_SHOWN:
        lines.append(f"and at least {len(damage) - FILES_SHOWN} more files")
    return replace(claim, summary=f"{claim.summary}; in the power cut, {first}", evidence=(*claim.evidence, *lines))

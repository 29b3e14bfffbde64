"""The evidence that rules need and that older trace formats lack. Such a rule is reported as not checked.

When a new or changed rule relies on a new event or field, raise `TRACE_VERSION` and add a row to `NEEDS`.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from chaos.checkers.base import Finding
from chaos.trace.events import Trace
from chaos.trace.old_formats import recording_metas, version_of


class Need(Struct, frozen=True, kw_only=True):
    """Evidence that traces have since format `version`.

    Attributes:
        evidence: Completes the sentence "trace format N does not record ...".
        rules: The names of the checkers that need it.
        is_excuse: It can only excuse a violation, so a rule that holds without it has passed.
        is_live_only: Simulated traces of older formats do not lack it.
    """

    version: int
    evidence: str
    rules: tuple[str, ...]
    is_excuse: bool = False
    is_live_only: bool = False


NEEDS: Final = (
    Need(
        version=3,
        evidence="when a workload ends while its sandboxer is down or frozen",
        rules=(
            "at-most-one-process",
            "capacity-on-nodes",
            "freed-only-by-exit",
            "no-orphan",
            "surplus-copy-stops",
            "unique-addresses",
        ),
        is_live_only=True,  # the simulated kernel has always traced every end
    ),
    Need(
        version=3,
        evidence="the freezes and restarts that could excuse a missed deadline",
        rules=(
            "active-deadline",
            "cut-off-leader-steps-down",
            "full-leader-hands-over",
            "lease-by-quorum",
            "lease-starts-at-send",
            "lease-survives-restart",
            "no-early-node-loss",
            "no-early-session-expiry",
            "no-start-after-lease-expiry",
            "placeable",
            "restarted-by-node",
            "termination-grace-period",
        ),
        is_excuse=True,
        is_live_only=True,  # a simulation has no faults but the injected ones
    ),
)


def within_evidence(finding: Finding, trace: Trace) -> Finding:
    """Return the finding, or one that says "not checked" if the trace's format cannot support it."""
    for need in NEEDS:
        if finding.name not in need.rules or (need.is_excuse and finding.ok is not False):
            continue
        live_version, any_version = trace.derive(_oldest_versions)
        version = live_version if need.is_live_only else any_version
        if version is not None and version < need.version:
            lacks = f"trace format {version} does not record {need.evidence}"
            detail = f"{finding.detail}; but {lacks}" if need.is_excuse else lacks
            return Finding(finding.name, None, 0, detail=detail, lacks=lacks)
    return finding


def _oldest_versions(trace: Trace) -> tuple[int | None, int | None]:
    """Return the oldest format of a live process and that of any process, or None if there is no such process."""
    metas = recording_metas(trace)
    live = (meta for meta in metas if meta.get("whole") is not True)
    return min(map(version_of, live), default=None), min(map(version_of, metas), default=None)

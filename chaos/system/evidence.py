"""What a run has observed about its ``[system]``, apart from the trace and the history. It is plain data."""

from __future__ import annotations

from msgspec import Struct

from chaos.history.models.base import Options
from chaos.trace.events import Trace
from chaos.verdict.claims import Claim
from chaos.verdict.crash_evidence import CrashSigns
from chaos.verdict.exits import Job, LogGaps, MemberExits
from chaos.verdict.power_cuts import Damage


class ClientEvidence(Struct, frozen=True):
    """How to read the history of the ``[clients]``.

    Attributes:
        model: A key of `MODELS`, unless the user's check judges the history.
        why_not_final: Why data that the history lacks may still exist, or "".
        disputed_writes: See `Ending.affected`.
        alternative: See `Generator.alternative`.
    """

    model: str
    options: Options
    why_not_final: str
    disputed_writes: tuple[int, ...]
    alternative: tuple[Options, str] | None


class SystemEvidence(Struct, frozen=True):
    """The observations about a system, before any excuse or waiver.

    Attributes:
        has_begun: Whether the system became ready, so that the load started.
        jobs, servers, has_loop_disks: See `MemberExits`.
        awaited: The names of the claims that are decided by waiting after the load.
        waits: The outcomes of the waits that have finished.
        assertions, suite: What the SDK assertions and the test commands reported.
        disk_limit: Describes a disk from Skerry that was too small, if there was one.
    """

    has_begun: bool
    jobs: dict[str, Job]
    servers: tuple[str, ...]
    has_loop_disks: bool
    crashes: CrashSigns
    log_gaps: LogGaps
    awaited: tuple[str, ...]
    waits: tuple[Claim, ...]
    assertions: tuple[Claim, ...]
    suite: tuple[Claim, ...]
    disk_limit: str
    damage: tuple[Damage, ...]
    clients: ClientEvidence | None

    def exits(self, trace: Trace, run: str) -> MemberExits:
        """Return the exits of the system's members."""
        return MemberExits(trace, run, self.jobs, self.servers, self.crashes, has_loop_disks=self.has_loop_disks)

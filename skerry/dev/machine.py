"""The faults on the clock and the disk of one supervised replica or agent, and the evidence that they took effect."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path
from typing import Final

import msgspec

from agents.sandboxer.protocol import SOCKET_NAME
from chaos.backends.leases import LEASE_MS
from chaos.backends.protocols import MachineFault
from chaos.backends.support import CLOCK_EFFECTS, POWER_EFFECTS, SYNC_EFFECTS
from cluster.faults.effects import ClockReading, NodeEffect, NodeEvidence
from cluster.faults.fault_file import FILE_VARIABLE, MILLION, ClockReport, DiskReport, FaultFile, Imposed, true_ns
from skerry.dev.replica_disk import ReplicaDisk
from skerry.errors import DevError

MS_NS: Final = 1_000_000
FAULTS_MAX: Final = 8
"""With the limits on each fault, this keeps a clock running and its readings within 64 bits."""
DRIFT_PPM_MAX: Final = 500_000
MS_MAX: Final = 400 * 86_400_000
EXIT_NS_MAX: Final = 30_000 * MS_NS
"""An exit this long after an injected disk error is no longer blamed on that error."""
NOT_DISPOSABLE: Final = "faults that destroy data reach only the replicas of `skerry chaos run --temporary`"
CLOCK_NOT_SHARED: Final = "its sandboxer does not share its agent's fault file; stop the cluster and start it again"


@dataclass
class _Active:
    """A fault, with the first reports that belong to it."""

    fault: MachineFault
    since_ns: int
    disk: DiskReport
    clocks: dict[str, ClockReport] = field(default_factory=dict)
    lapsed: bool = False
    damage: NodeEvidence | None = None


class Machine:
    """Keeps a fault file at the combined effect of the faults of all injectors.

    Args:
        path: The fault file, or "" for a process that takes no such faults.
        disk: The data directory, if faults may destroy it.
    """

    def __init__(self, path: str = "", disk: ReplicaDisk | None = None) -> None:
        self.disk = disk
        self._path = path
        self._file: FaultFile | None = None
        self._why_no_file = "its supervisor does not know its data directory"
        self._active: dict[str, _Active] = {}
        self._started_ns = 0
        self._wall_drift_ns = 0

    @property
    def faults(self) -> list[MachineFault]:
        """The active faults."""
        return [active.fault for active in self._active.values()]

    @property
    def has_recent_error(self) -> bool:
        """Whether the process's last run got an injected disk error that would explain an exit now."""
        since_ns = max(self._started_ns, true_ns() - EXIT_NS_MAX)
        return self._file is not None and self._file.disk.read().error_at_ns > since_ns

    @property
    def holds_up_start(self) -> bool:
        """Whether a disk fault may keep the process from becoming ready."""
        effect = self._effect()
        return effect.disk_hung or effect.disk_full or effect.sync_latency_ms > 0

    def prepare_start(self) -> dict[str, str]:
        """Create the fault file if necessary, and return the variables for a new run of the process."""
        self._started_ns = true_ns()
        if self._file is None and self._path:
            try:
                self._file = FaultFile(self._path, create=True)
            except OSError as error:
                self._why_no_file = f"its supervisor cannot create {self._path}: {error.strerror or error}"
        self.refresh()  # this also ends the faults of a supervisor that was killed
        return {FILE_VARIABLE: self._path} if self._file else {}

    def refusals(self) -> dict[str, str]:
        """Return the reason for each field of `NodeEffect` and `NodeAction` that cannot be applied here."""
        refusals = {} if self._file else dict.fromkeys((*CLOCK_EFFECTS, *SYNC_EFFECTS), self._why_no_file)
        if self._has_sandboxer_without_file():
            # The agent keeps its skew after the heal, so the sandboxer would misread every later lease deadline.
            refusals["clock_drift_ppm"] = CLOCK_NOT_SHARED
        if self.disk is None:
            refusals |= dict.fromkeys(POWER_EFFECTS, NOT_DISPOSABLE)
        return refusals

    async def begin(self, fault: MachineFault) -> None:
        """Apply a fault until `end`. Raises DevError."""
        self._check(fault)
        if fault.effect.powered_off and self.disk is not None:
            damage = await self.disk.power_off(fault.action)
            self._active[fault.id] = _Active(fault, true_ns(), DiskReport(), damage=damage)
            return
        self._active[fault.id] = _Active(fault, true_ns(), self._file.disk.read() if self._file else DiskReport())
        self.refresh()
        self._active[fault.id].since_ns = true_ns()  # an earlier reading may show only the other faults

    async def end(self, id: str) -> NodeEvidence:
        """End a fault, and return what the processes have met of it."""
        self.refresh()
        if id not in self._active:
            return NodeEvidence(lapsed=True)
        active = self._active.pop(id)
        clocks = self._clock_readings(active)
        self.refresh()
        if active.damage is not None:
            return active.damage
        return msgspec.structs.replace(self._disk_evidence(active), clocks=clocks, lapsed=active.lapsed)

    def refresh(self) -> None:
        """Note the processes' reports, and impose the active faults for the length of another lease."""
        if self._file is None:
            return
        before, effect, now_ns = self._file.imposed.read(), self._effect(), true_ns()
        for active in self._active.values():
            active.lapsed |= active.since_ns < before.until_ns < now_ns
            for process, slot in self._file.clocks.items():
                if slot.read().at_ns > active.since_ns:
                    active.clocks.setdefault(process, slot.read())
        drifted_ns = before.drifted_ns(now_ns)
        # When the last drift ends, the wall clock is set right, as a time service would do.
        self._wall_drift_ns = self._wall_drift_ns + drifted_ns if effect.clock_drift_ppm else 0
        failures = [active.disk.failed + 1 for active in self._active.values() if active.fault.action.fail_write]
        imposed = Imposed(
            since_ns=now_ns,
            until_ns=now_ns + (LEASE_MS * MS_NS if self._active else 0),
            skew_ns=before.skew_ns + drifted_ns,
            wall_error_ns=effect.clock_offset_ms * MS_NS + self._wall_drift_ns,
            drift_ppm=effect.clock_drift_ppm,
            sync_latency_ms=effect.sync_latency_ms,
            disk_hung=effect.disk_hung,
            disk_full=effect.disk_full,
            failures=max(failures, default=0),
        )
        self._file.imposed.write(imposed)

    def _has_sandboxer_without_file(self) -> bool:
        """Return whether the sandboxer is older than the fault file, or would not find the file after a restart."""
        if self._file is None:
            return False
        path = Path(self._path)
        data_dir = path.with_suffix("")
        has_file = path.exists() and self._file.clocks["sandboxer"].read() != ClockReport()
        return not has_file and (data_dir / SOCKET_NAME).exists()  # a sandboxer maps the file before it listens

    def _effect(self) -> NodeEffect:
        return reduce(NodeEffect.combined, (fault.effect for fault in self.faults), NodeEffect())

    def _check(self, fault: MachineFault) -> None:
        effect, refusals = fault.effect, self.refusals()
        for need in (*msgspec.to_builtins(effect), *msgspec.to_builtins(fault.action)):
            if need in refusals:
                raise DevError(refusals[need])
        if len(self._active) >= FAULTS_MAX:
            raise DevError(f"a machine takes at most {FAULTS_MAX} clock and disk faults at once")
        is_clock_valid = abs(effect.clock_drift_ppm) <= DRIFT_PPM_MAX and abs(effect.clock_offset_ms) <= MS_MAX
        if not (is_clock_valid and 0 <= effect.sync_latency_ms <= MS_MAX):
            raise DevError("the fault's drift, offset or latency is out of range")

    def _clock_readings(self, active: _Active) -> tuple[ClockReading, ...]:
        if self._file is None or not active.fault.effect.skews_clock:
            return ()
        readings = []
        for process, first in sorted(active.clocks.items()):
            last = self._file.clocks[process].read()
            elapsed_ns = last.at_ns - first.at_ns
            drift_ppm = round(MILLION * (last.own_ns - first.own_ns) / elapsed_ns) - MILLION if elapsed_ns else None
            readings.append(ClockReading(process, round(last.wall_error_ns / MS_NS), drift_ppm))
        return tuple(readings)

    def _disk_evidence(self, active: _Active) -> NodeEvidence:
        if self._file is None:
            return NodeEvidence()
        effect, first, last = active.fault.effect, active.disk, self._file.disk.read()
        # A sync that another fault already held was counted before this one began.
        delayed = max(last.delayed - first.delayed, int(last.waiting_at_ns > active.since_ns))
        return NodeEvidence(
            delayed_syncs=delayed if effect.disk_hung or effect.sync_latency_ms else 0,
            refused_writes=last.refused - first.refused if effect.disk_full else 0,
            io_errors=last.failed - first.failed if active.fault.action.fail_write else 0,
        )

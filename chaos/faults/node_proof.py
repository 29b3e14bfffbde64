"""Judge and describe what a live replica or agent reported about a fault on its clock or disk."""

from __future__ import annotations

from cluster.faults.effects import ClockReading, NodeAction, NodeEffect, NodeEvidence


def why_unproven(effect: NodeEffect, action: NodeAction, evidence: NodeEvidence) -> str:
    """Return why a node's evidence does not show that the fault took effect, or "".

    Each thing that the fault asked for must appear in the evidence. For example, a slow disk tests nothing if the node
    never synced.
    """
    if evidence.lapsed:
        return "it was not in place throughout"
    if effect.skews_clock and not evidence.clocks:
        return "no process read a wrong clock"
    if effect.clock_drift_ppm and [reading.process for reading in evidence.clocks] == ["agent"]:
        return "its sandboxer, which enforces the lease, did not read the drifting clock"
    if (effect.sync_latency_ms or effect.disk_hung) and not evidence.delayed_syncs:
        return "it synced nothing"
    if effect.disk_full and not evidence.refused_writes:
        return "it needed no new snapshot or log segment"
    is_plain_power_cut = effect.powered_off and action == NodeAction()
    if is_plain_power_cut and evidence.unsynced_files is None:
        return "its disk did not lose power"
    if evidence.written_back:  # the power cut could then not reveal a missing sync
        return "Linux's timer or a `sync` on this machine wrote its disk back at or after its last write"
    if (action.wipe and not evidence.erased_files) or (action.flip_bit and not evidence.flipped_bit):
        return "no file was changed"
    if action.fail_write and not evidence.io_errors:
        return "it wrote nothing"
    return ""


def describe_evidence(evidence: NodeEvidence) -> str:
    """Return the measurements in words, such as ``12 syncs waited``, or ""."""
    counts = (
        (evidence.delayed_syncs, "sync waited", "syncs waited"),
        (evidence.refused_writes, "write got ENOSPC", "writes got ENOSPC"),
        (evidence.io_errors, "write or sync got EIO", "writes or syncs got EIO"),
        (evidence.erased_files, "file was erased", "files were erased"),
    )
    parts = [f"{count} {one if count == 1 else many}" for count, one, many in counts if count]
    if evidence.unsynced_files:
        parts.append(f"unsynced writes to {' and '.join(evidence.unsynced_files)} were lost")
    elif evidence.unsynced_files is not None:
        parts.append("all writes had reached the disk")
    if evidence.flipped_bit:
        parts.append(f"{evidence.flipped_bit} was flipped")
    return ", ".join([*map(_describe_clock, evidence.clocks), *parts])


def _describe_clock(reading: ClockReading) -> str:
    if reading.drift_ppm:
        speed = "slow" if reading.drift_ppm < 0 else "fast"
        return f"the {reading.process}'s clock ran {abs(reading.drift_ppm) / 10_000:.3g}% {speed}"
    direction = "behind" if reading.offset_ms < 0 else "ahead"
    return f"the {reading.process}'s clock was {abs(reading.offset_ms) / 1000:,.12g} s {direction}"

"""The few things that a fault can do to a link or a node, and how two of them combine.

Faults produce these structs, backends and agents apply them, and the trace records them. Each default means that
nothing is done, and combining is commutative. So the state of a target follows from the faults that are active on it,
whatever the order in which they began and ended.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

EVERY_NAMESPACE = "*"
"""The namespace that a fault on nodes, or on the links between them, affects."""

HARMLESS_JUMP_MS_MAX = 3_600_000

Pair = tuple[str, str]
"""A directed link: the traffic from the first end to the second, whichever of them opened the connection.

Between workloads, an end is an allocation (its ID contains "/") or a node, which stands for all its workloads.
"""
DNS = "DNS"
"""As the first end of a link, the DNS server of the other end's node. A cut makes it respond with SERVFAIL."""


class LinkEffect(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is done to one directed link.

    Attributes:
        cut: Drop all traffic.
        latency_ms: Added delay.
        jitter_ms: The delay varies uniformly by ± this much, and is clipped at zero.
        loss: The fraction of packets to drop, from 0 to 1.
        bytes_per_s: A bandwidth limit, or 0 for none.
        reset: Reset the connections between the two ends, both existing and new ones.
        hold: Keep the traffic from its receiver, and deliver it when the effect ends.
        silence: Drop the packets of the TCP connections that were open when the effect began.
        port: Affect only the connections to this port, or all with 0. It is the port on which the server listens.
    """

    cut: bool = False
    latency_ms: int = 0
    jitter_ms: int = 0
    loss: float = 0.0
    bytes_per_s: int = 0
    reset: bool = False
    hold: bool = False
    silence: bool = False
    port: int = 0

    @property
    def holds_packets(self) -> bool:
        """Whether packets must wait in a queue."""
        return bool(self.latency_ms or self.jitter_ms or self.bytes_per_s)

    def combined(self, other: LinkEffect) -> LinkEffect:
        """Return both effects together: delays add up, losses are independent, and the lower bandwidth applies.

        The result has a port only if every effect that does something has the same one.
        """
        ports = {effect.port for effect in (self, other) if effect != LinkEffect()}
        return LinkEffect(
            cut=self.cut or other.cut,
            latency_ms=self.latency_ms + other.latency_ms,
            jitter_ms=self.jitter_ms + other.jitter_ms,
            loss=round(1 - (1 - self.loss) * (1 - other.loss), 9),
            bytes_per_s=min(filter(None, (self.bytes_per_s, other.bytes_per_s)), default=0),
            reset=self.reset or other.reset,
            hold=self.hold or other.hold,
            silence=self.silence or other.silence,
            port=ports.pop() if len(ports) == 1 else 0,
        )


class NodeEffect(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state in which a replica, an agent or an allocation is kept.

    Attributes:
        killed: Its process got SIGKILL, and may not start.
        stopped: Its process was asked to shut down gracefully, and may not start.
        paused: Its process is suspended, as by SIGSTOP. The rest of its machine runs, and can fence workloads.
        powered_off: Its machine has no power, and has lost its unsynced data.
        frozen: Its whole machine is suspended, while the clocks keep running.
        clock_offset_ms: Added to its wall clock.
        clock_drift_ppm: How much faster all its clocks run.
        sync_latency_ms: Added to each sync of its disk.
        disk_hung: No sync completes.
        disk_full: No file can grow.
        disk_reverts: When this ends, its machine restarts with the files that it had when this began.
        joined_as: It is an extra replica, and a member of the cluster in this role.
    """

    killed: bool = False
    stopped: bool = False
    paused: bool = False
    powered_off: bool = False
    frozen: bool = False
    clock_offset_ms: int = 0
    clock_drift_ppm: int = 0
    sync_latency_ms: int = 0
    disk_hung: bool = False
    disk_full: bool = False
    joined_as: Literal["", "learner", "voter"] = ""
    disk_reverts: bool = False

    @property
    def is_down(self) -> bool:
        """Whether the process may not run. One that is only `stopped` may still be shutting down."""
        return self.killed or self.stopped or self.powered_off

    @property
    def skews_clock(self) -> bool:
        """Whether the wall clock is wrong."""
        return bool(self.clock_offset_ms or self.clock_drift_ppm)

    @property
    def expires_data(self) -> bool:
        """Whether the clock jumps so far ahead that replicas would drop tokens and finished jobs far too early."""
        return self.clock_offset_ms > HARMLESS_JUMP_MS_MAX

    def combined(self, other: NodeEffect) -> NodeEffect:
        """Return both effects together. Clock rates multiply, so that two slow clocks never run backwards."""
        compound_ppm = int(self.clock_drift_ppm * other.clock_drift_ppm / 1e6)
        return NodeEffect(
            killed=self.killed or other.killed,
            stopped=self.stopped or other.stopped,
            paused=self.paused or other.paused,
            powered_off=self.powered_off or other.powered_off,
            frozen=self.frozen or other.frozen,
            clock_offset_ms=self.clock_offset_ms + other.clock_offset_ms,
            clock_drift_ppm=self.clock_drift_ppm + other.clock_drift_ppm + compound_ppm,
            sync_latency_ms=self.sync_latency_ms + other.sync_latency_ms,
            disk_hung=self.disk_hung or other.disk_hung,
            disk_full=self.disk_full or other.disk_full,
            joined_as=self.joined_as or other.joined_as,
            disk_reverts=self.disk_reverts or other.disk_reverts,
        )


class NodeAction(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is done to a node once, when a fault begins. Healing does not undo it.

    Attributes:
        wipe: Erase its data.
        flip_bit: Flip one synced bit of a replica's log, or of a file on an allocation's volumes.
        files: A glob for the files of an allocation among which `flip_bit` chooses.
        fail_write: Fail the next write or sync of a replica's log, or of a sandboxer's journal.
        kill_sandboxer: Kill its sandboxer.
        crash_point: Kill its sandboxer at the next crash point with this number.
        cpu_millicores: The capacity that its agent reports after the next start.
    """

    wipe: bool = False
    flip_bit: bool = False
    files: str = ""
    fail_write: bool = False
    kill_sandboxer: bool = False
    crash_point: int | None = None
    cpu_millicores: int = 0


class ClockReading(Struct, frozen=True):
    """How one process's clock differed from the kernel's during a fault, together with any overlapping ones.

    Attributes:
        process: `replica`, `agent` or `sandboxer`.
        offset_ms: How far its wall clock was ahead at its last reading.
        drift_ppm: How much faster it ran between its first and last readings, or None if there was only one.
    """

    process: str
    offset_ms: int
    drift_ppm: int | None


class NodeEvidence(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a live replica or agent met of a fault on its clock or disk.

    Attributes:
        clocks: The processes that read the faulty clock.
        delayed_syncs: The syncs that were slow or hung.
        refused_writes: The writes that got ENOSPC.
        io_errors: The writes and syncs that got EIO.
        unsynced_files: The files that a power cut changed or removed. None means that there was no power cut.
        written_back: The whole disk was written back after its last write, so the cut could not show a missing sync.
        is_idle: It had not written to its log since its previous power cut, so it had nothing to lose.
        flipped_bit: Which bit of its log was flipped.
        erased_files: The number of files that a wipe removed.
        undamaged: The fault's action found too little data, and did nothing.
        lapsed: The fault was not in place throughout.
    """

    clocks: tuple[ClockReading, ...] = ()
    delayed_syncs: int = 0
    refused_writes: int = 0
    io_errors: int = 0
    unsynced_files: tuple[str, ...] | None = None
    written_back: bool = False
    is_idle: bool = False
    flipped_bit: str = ""
    erased_files: int = 0
    undamaged: bool = False
    lapsed: bool = False


class LinkTraffic(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a backend counted on one control link during a fault. None means that it has no such counter.

    Attributes:
        link: The link.
        crossed: The bytes, or simulated segments, of the sender's messages that were delivered. A cut must have none.
        dropped_bytes: The bytes that were discarded.
    """

    link: Pair
    crossed: int | None = None
    dropped_bytes: int | None = None

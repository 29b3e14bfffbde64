"""Faults of a machine's disk."""

from __future__ import annotations

from chaos.faults.base import Fault
from cluster.faults.effects import NodeAction, NodeEffect


class SlowDisk(Fault, frozen=True):
    """Make every sync of a replica or allocation take longer."""

    name = "slow-disk"
    group = "disk"
    acts_on = "replica"
    sentence = "Every disk sync of {node} was delayed by {latency}"
    lasts = "long"
    values = {"latency": ("200ms", "20ms", "50ms", "100ms", "400ms")}
    latency_ms: int

    def effect(self) -> NodeEffect:
        return NodeEffect(sync_latency_ms=self.latency_ms)


class HungDisk(Fault, frozen=True):
    """Block the syncs of a replica or allocation."""

    name = "hung-disk"
    group = "disk"
    acts_on = "replica"
    sentence = "The disk of {node} stopped completing syncs"
    lasts = "long"

    def effect(self) -> NodeEffect:
        return NodeEffect(disk_hung=True)


class FullDisk(Fault, frozen=True):
    """Fill an allocation's volumes or a replica's disk. It notices when a file next has to grow."""

    name = "full-disk"
    group = "disk"
    acts_on = "replica"
    sentence = "The disk of {node} became full"
    lasts = "long"

    def effect(self) -> NodeEffect:
        return NodeEffect(disk_full=True)


class FailingDisk(Fault, frozen=True):
    """Fail every sync of an allocation, or a replica's next write or sync."""

    name = "failing-disk"
    group = "disk"
    acts_on = "replica"
    sentence = "The disk of {node} was set to fail its next write or sync"
    lasts = "long"

    def action(self) -> NodeAction:
        return NodeAction(fail_write=True)


class FailingJournal(Fault, frozen=True):
    """Fail the next write or sync of a sandboxer's journal."""

    name = "failing-journal"
    group = "disk"
    acts_on = "agent"
    sentence = "The sandboxer's journal on {node} was set to fail its next write or sync"
    lasts = "brief"

    def action(self) -> NodeAction:
        return NodeAction(fail_write=True)


class BitRot(Fault, frozen=True):
    """Take a replica or allocation down, and flip one bit of its log or volumes."""

    name = "bit-rot"
    group = "disk"
    acts_on = "replica"
    sentence = "{node} was powered off and one bit of its log was flipped"
    breaks_assumptions = True
    files: str = ""

    def effect(self) -> NodeEffect:
        return NodeEffect(powered_off=True)

    def action(self) -> NodeAction:
        return NodeAction(flip_bit=True, files=self.files)


class Wipe(Fault, frozen=True):
    """Take a replica or allocation down, and erase its disk or volumes. It restarts empty at the end."""

    name = "wipe"
    group = "disk"
    acts_on = "replica"
    sentence = "{node} was powered off and its disk was erased"
    breaks_assumptions = True

    def effect(self) -> NodeEffect:
        return NodeEffect(powered_off=True)

    def action(self) -> NodeAction:
        return NodeAction(wipe=True)


class RevertDisk(Fault, frozen=True):
    """Take a snapshot of a replica's disk. At the end, restart its machine from that snapshot."""

    name = "revert-disk"
    group = "disk"
    acts_on = "replica"
    sentence = "The disk of {node} was saved, to be reverted at the end of the fault"
    lasts = "long"
    breaks_assumptions = True

    def effect(self) -> NodeEffect:
        return NodeEffect(disk_reverts=True)


class WipeAgent(Fault, frozen=True):
    """Kill a node's agent and sandboxer, and erase their data directory."""

    name = "wipe-agent"
    group = "disk"
    acts_on = "agent"
    sentence = "The agent and the sandboxer of {node} were killed and their data was erased"
    breaks_assumptions = True

    def effect(self) -> NodeEffect:
        return NodeEffect(killed=True)

    def action(self) -> NodeAction:
        return NodeAction(kill_sandboxer=True, wipe=True)

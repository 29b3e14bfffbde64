from __future__ import annotations

from typing import Final

from msgspec import Struct

from chaos.sim.swarm.profile import Profile, stream

NODE_LOSS_PERCENT: Final = 15
"""Percentage of seeds that lose a node permanently."""
WATCH_PERCENT: Final = 25
"""Percentage of seeds that have an event watcher."""
BACKUP_PERCENT: Final = 15
"""Percentage of seeds that take a backup."""


class NodeLoss(Struct, frozen=True):
    """The permanent loss of a node. The operator removes the node if `removed` is set, and taints it otherwise."""

    node: str
    at_ms: int
    removed: bool = False


class Watch(Struct, frozen=True):
    """When the event watcher starts, and the replica it connects to first."""

    at_ms: int
    replica: str


class BackupRequest(Struct, frozen=True):
    """When a backup is requested, and from which replica first."""

    at_ms: int
    replica: str


def draw_node_loss(profile: Profile) -> NodeLoss | None:
    """Maybe pick a node to lose. The first node is spared, so that unconstrained jobs can always be placed."""
    rng = stream(profile.seed, "node-loss")
    if rng.randrange(100) >= NODE_LOSS_PERCENT:
        return None
    node, at_ms = rng.choice(profile.agent_names[1:]), rng.randint(4_000, profile.safety_ms - 2_000)
    return NodeLoss(node, at_ms, rng.random() < 0.5)


def draw_watch(profile: Profile) -> Watch | None:
    """Maybe add an event watcher. Requires the direct transport."""
    rng = stream(profile.seed, "follower")
    if rng.randrange(100) >= WATCH_PERCENT or profile.transport != "direct":
        return None
    return Watch(rng.randint(1_000, profile.safety_ms // 2), rng.choice(profile.replica_names))


def draw_backup(profile: Profile) -> BackupRequest | None:
    """Maybe add a backup. Requires the direct transport."""
    rng = stream(profile.seed, "backup")
    if rng.randrange(100) >= BACKUP_PERCENT or profile.transport != "direct":
        return None
    return BackupRequest(rng.randint(profile.safety_ms // 3, profile.safety_ms), rng.choice(profile.replica_names))

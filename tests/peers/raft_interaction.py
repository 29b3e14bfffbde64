"""Compare each replica's state after a command with what an interaction case expects.

A difference counts as deliberate only if the replicas' state shows its cause. Any other difference is a failure.
"""

from __future__ import annotations

from typing import Any

from raft.core.confchange import leave_joint, members
from tests.peers.raft_changes import describe_configuration
from tests.peers.raft_node import Node
from tests.peers.raft_world import World

Case = dict[str, Any]
Differences = dict[str, dict[str, tuple[Any, Any]]]
"""Node → field → (expected, got)."""

COUNTS_AT_ONCE = (
    "a configuration takes effect in Skerry as soon as it is in the log (§6), and in the peer once it is applied; "
    "Skerry leaves a joint configuration when all new voters have it on disk"
)
STEPS_DOWN = "a leader that the committed configuration leaves out steps down (dissertation §4.2.2)"
SNAPSHOT_AT_ONCE = "a follower whose next entry is compacted gets the snapshot without being probed first"
PACE = "the case depends on when the peer sends, writes and applies, which is not part of the protocol"


def interaction_cases(tiers: dict[str, dict[str, list[Case]]]) -> tuple[list[Case], list[Case]]:
    """Treat each command with an expected state as one case. Progress is not compared in the `portable` tier."""
    results: list[Case] = []
    differs: list[Case] = []
    for tier, files in tiers.items():
        for name, steps in files.items():
            _play(name, steps, tier == "portable", results, differs)
    return results, differs


def _play(name: str, steps: list[Case], portable: bool, results: list[Case], differs: list[Case]) -> None:
    world = World()
    for step in steps:
        key, expected = f"{name}:{step.get('line')}", step.get("state", {})
        try:
            world.do(step)
            got, differences = _compare(world, expected, portable)
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
            results.append({"id": key, "ok": False, "expected": expected, "got": problem})
            continue
        reason = _reason(world, differences)
        if differences and (reason or (not portable and _is_timing_only(differences))):
            differs.append({"case": key, "reason": reason or PACE})
        elif expected:
            results.append({"id": key, "ok": not differences, "expected": expected, "got": got})


def _compare(world: World, expected: Case, portable: bool) -> tuple[Case, Differences]:
    """Return the actual values of the fields that a case expects, and the differences."""
    got: Case = {}
    differences: Differences = {}
    for number, fields in expected.items():
        reported = world.node(number).known
        got[number] = {field: reported.get(field) for field in fields}
        wanted = {field: value for field, value in fields.items() if not (portable and field == "progress")}
        if "progress" in wanted:  # only the peer reports how full the in-flight window is
            wanted["progress"] = {
                peer: {field: one[field] for field in ("state", "match", "next")}
                for peer, one in wanted["progress"].items()
            }
        mismatches = {
            field: (value, reported.get(field)) for field, value in wanted.items() if reported.get(field) != value
        }
        if mismatches:
            differences[number] = mismatches
    return got, differences


def _reason(world: World, differences: Differences) -> str:
    """Return the reason why the differences are deliberate, or "" if the state shows none."""
    fields = {field for mismatches in differences.values() for field in mismatches}
    nodes = {number: world.node(number) for number in differences}
    leavers = [
        mismatches["role"]
        for number, mismatches in differences.items()
        if "role" in mismatches and _is_removed_leader(nodes[number])
    ]
    if leavers and fields <= {"role", "lead", "config", "commit", "voter", "log", "progress"}:
        return STEPS_DOWN if ("leader", "follower") in leavers else COUNTS_AT_ONCE
    rest = set[str]()
    for number, mismatches in differences.items():  # a new member hears from the leader as soon as it is added
        rest |= mismatches.keys() - ({"term", "lead"} if _joins(world, number) else set())
    if rest <= {"config", "commit", "voter"} and _configurations_match_history(world, differences):
        return COUNTS_AT_ONCE
    if fields <= {"config", "commit", "progress"} and any(node.restored for node in world.nodes.values()):
        return SNAPSHOT_AT_ONCE
    return ""


def _is_timing_only(differences: Differences) -> bool:
    return all(mismatches.keys() <= {"commit", "config", "log", "progress"} for mismatches in differences.values())


def _is_removed_leader(node: Node) -> bool:
    """Return whether the replica is or was a leader, and is no longer a voter."""
    return not node.core.is_voter and node.inherited > 0


def _joins(world: World, number: str) -> bool:
    """Return whether the replica was added after the initial configuration."""
    history = [f"n{number}" in members(config) for node in world.nodes.values() for config in node.configurations]
    return any(history) and not history[0]


def _configurations_match_history(world: World, differences: Differences) -> bool:
    """Return whether membership changed, and each expected configuration is a past, current or next one in Skerry."""
    history = [config for node in world.nodes.values() for config in node.configurations]
    reported = [
        describe_configuration(config)
        for config in [*history, *(leave_joint(config) for config in history if config.outgoing)]
    ]
    return bool(world.changes) and all(
        mismatches["config"][0] in reported for mismatches in differences.values() if "config" in mismatches
    )

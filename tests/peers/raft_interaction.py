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
    "a configuration counts here as soon as it is in the log (§6), there once it is applied; "
    "and a joint one is left when all new voters have it on disk"
)
STEPS_DOWN = "a leader that the committed configuration leaves out steps down (dissertation §4.2.2)"
SNAPSHOT_AT_ONCE = "a follower whose next entry is compacted gets the snapshot without being probed first"
PACE = "the case rests on when theirs sends, writes and applies, which is no part of the protocol"


def interaction_cases(tiers: dict[str, dict[str, list[Case]]]) -> tuple[list[Case], list[Case]]:
    """Each command after which something is known of a replica is one case; progress counts outside of `portable`."""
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
            got, differences = _compared(world, expected, portable)
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
            results.append({"id": key, "ok": False, "expected": expected, "got": problem})
            continue
        reason = _reason(world, differences)
        if differences and (reason or (not portable and _is_pace(differences))):
            differs.append({"case": key, "reason": reason or PACE})
        elif expected:
            results.append({"id": key, "ok": not differences, "expected": expected, "got": got})


def _compared(world: World, expected: Case, portable: bool) -> tuple[Case, Differences]:
    """What was told of the fields that a case expects, and where that is something else."""
    got: Case = {}
    differences: Differences = {}
    for number, fields in expected.items():
        told = world.node(number).known
        got[number] = {field: told.get(field) for field in fields}
        wanted = {field: value for field, value in fields.items() if not (portable and field == "progress")}
        if "progress" in wanted:  # how full a window is, is told in their words only
            wanted["progress"] = {
                peer: {field: one[field] for field in ("state", "match", "next")}
                for peer, one in wanted["progress"].items()
            }
        unlike = {field: (value, told.get(field)) for field, value in wanted.items() if told.get(field) != value}
        if unlike:
            differences[number] = unlike
    return got, differences


def _reason(world: World, differences: Differences) -> str:
    """Why this is so on purpose; "" when nothing shows that it is."""
    fields = {field for unlike in differences.values() for field in unlike}
    nodes = {number: world.node(number) for number in differences}
    leavers = [unlike["role"] for number, unlike in differences.items() if "role" in unlike and _is_out(nodes[number])]
    if leavers and fields <= {"role", "lead", "config", "commit", "voter", "log", "progress"}:
        return STEPS_DOWN if ("leader", "follower") in leavers else COUNTS_AT_ONCE
    rest = set[str]()
    for number, unlike in differences.items():  # who joins hears of the leader as soon as that counts
        rest |= unlike.keys() - ({"term", "lead"} if _joins(world, number) else set())
    if rest <= {"config", "commit", "voter"} and _on_the_same_way(world, differences):
        return COUNTS_AT_ONCE
    if fields <= {"config", "commit", "progress"} and any(node.restored for node in world.nodes.values()):
        return SNAPSHOT_AT_ONCE
    return ""


def _is_pace(differences: Differences) -> bool:
    return all(unlike.keys() <= {"commit", "config", "log", "progress"} for unlike in differences.values())


def _is_out(node: Node) -> bool:
    """Whether the replica led, or leads, to a configuration without itself."""
    return not node.core.is_voter and node.inherited > 0


def _joins(world: World, number: str) -> bool:
    """Whether this replica was none of the first members, and was taken in."""
    way = [f"n{number}" in members(each) for node in world.nodes.values() for each in node.configurations]
    return any(way) and not way[0]


def _on_the_same_way(world: World, differences: Differences) -> bool:
    """Whether configurations were changed, and each that is expected is one that ours had, has or comes to next."""
    way = [each for node in world.nodes.values() for each in node.configurations]
    told = [describe_configuration(each) for each in [*way, *(leave_joint(each) for each in way if each.outgoing)]]
    return bool(world.changes) and all(
        unlike["config"][0] in told for unlike in differences.values() if "config" in unlike
    )

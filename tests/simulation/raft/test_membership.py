"""Membership changes during crashes, partitions and disk losses.

These are the random fault schedules with changes added. Every invariant is checked at every step, and all replicas must
end up as voters. Set ``SKERRY_SEED=123`` to repeat one schedule.
"""

from __future__ import annotations

import os
from collections import Counter

from chaos.simulation.os.disk import FaultyDisk
from raft.core.confchange import AddMember, Change, PromoteMember, RemoveMember, members
from raft.core.events import ChangeMembers, ChangeRefused, Effect, MembersChanged, Role
from tests.support.budget import SOAK
from tests.support.raft.faults import MS, Node
from tests.support.raft.invariants import DiskView, Violation
from tests.support.raft.schedule import World

SEEDS = 60 if SOAK else 10
_ONE = os.environ.get("SKERRY_SEED")

#: What must have happened in the whole campaign, and how often at least.
AT_LEAST = {
    "change asked for: RemoveMember": 60,
    "change asked for: AddMember": 50,
    "change asked for: PromoteMember": 15,
    "change done": 50,
    "change refused: last-voter": 5,
    "removed replica restarted empty": 25,
    "leader cut off right after it changed the configuration": 50,
}


class Operated(World):
    """A schedule that also removes replicas, adds them again, and changes their roles."""

    def run(self, chaos_ns: int = 3_000 * MS) -> int:
        self._schedule(50 * MS, "operator")
        return super().run(chaos_ns)

    def _on_operator(self) -> None:
        self._schedule(60 * MS, "operator")
        able = [node for node in self.nodes.values() if node.up and node.paused_until <= self.now]
        leaders = [node for node in able if node.core.role is Role.LEADER]
        if not leaders:
            return
        leader = max(leaders, key=lambda node: node.core.term)
        self._restart_removed_replicas(leader)
        if self.chaotic and self.random.random() < 0.4 and not self._missing():
            self._ask(leader, RemoveMember(self.random.choice(self.names)))
        elif not self.chaotic or self.random.random() < 0.5:
            self._bring_back(leader)

    def _bring_back(self, leader: Node) -> None:
        configuration = leader.core.configuration
        assert configuration is not None, "a leader has a configuration"
        for name in self.names:
            if not leader.up or leader.core.role is not Role.LEADER:
                return
            if name in configuration.observers and name in members(configuration):
                self._ask(leader, PromoteMember(name))
            elif name not in members(configuration) and name not in configuration.addresses:
                self._ask(leader, AddMember(name, f"{name}:1", observer=self.random.random() < 0.5))

    def _ask(self, leader: Node, change: Change) -> None:
        self._calls += 1
        self.sometimes[f"change asked for: {type(change).__name__}"] += 1
        self._step(leader, ChangeMembers(self.now, self._calls, change))

    def _restart_removed_replicas(self, leader: Node) -> None:
        """The process of a removed replica ends; its machine comes back with an empty disk."""
        committed, newest = leader.core.committed_configuration, leader.core.configuration
        for node in self.nodes.values():
            store = node.store.store_id
            if not node.up or committed is None or newest is None or store not in committed.retired:
                continue
            if store in (*newest.outgoing.values(), *members(newest).values()):
                continue
            self.sometimes["removed replica restarted empty"] += 1
            self._crash(node)
            node.lost = True
            node.disk = FaultyDisk(self.random, torn=node.disk.torn)
            node.view, node.cut_short = DiskView(), None
            self._schedule(20 * MS, "restart", node)

    def _missing(self) -> int:
        """Allow no further disk loss during a membership change, because fewer voters tolerate fewer failures."""
        known = [node.core.configuration for node in self.nodes.values()]
        if any(
            configuration is not None and (configuration.outgoing or configuration != self.invariants.configuration)
            for configuration in known
        ):
            return len(self.names)
        return super()._missing()

    def _execute(self, node: Node, effect: Effect, end_before: int) -> None:
        if isinstance(effect, MembersChanged):
            self.sometimes["change done"] += 1
        elif isinstance(effect, ChangeRefused):
            self.sometimes[f"change refused: {effect.code}"] += 1
        super()._execute(node, effect, end_before)


def test_membership_changes_under_faults_break_no_invariant() -> None:
    sometimes: Counter[str] = Counter()
    for seed in [int(_ONE)] if _ONE else range(SEEDS):
        try:
            Operated(seed, sometimes).run()
        except Violation as violation:
            raise AssertionError(f"SKERRY_SEED={seed}: {violation}") from violation
    if SOAK and not _ONE:
        weak = {what: sometimes[what] for what, least in AT_LEAST.items() if sometimes[what] < least}
        assert not weak, "the campaign proves little"

"""In-memory state corruption on leaders and followers is detected and repaired, despite power cuts.

Set ``SKERRY_SEED=123`` to repeat one run.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from raft.core.events import Role
from raft.messages import Entry
from raft.node.telemetry import ConsistencyStatus
from tests.support.budget import SOAK
from tests.support.raft.power_loss_cluster import NAMES, PowerCluster, Replica

SEEDS = int(os.environ.get("SKERRY_SEEDS", "30" if SOAK else "5"))
FAILED_ONCE = (237,)
"""A digest that was asked for had been passed over once, and was refused for ever."""
EVERY = 16
ROT = b"rot"
_ONE = os.environ.get("SKERRY_SEED")

#: What must have happened in 30 runs, and how often at least, or their silence would prove nothing.
AT_LEAST = {
    "a leader's state rotted": 25,
    "a follower's state rotted": 15,
    "given up": 50,
    "given up by a leader": 25,
    "a snapshot of a wrong state": 50,
    "power lost while the state was given up": 4,
    "started with a state that was given up": 4,
    "healed": 75,
}


class Watched:
    """A cluster that counts the changes in its replicas' consistency status."""

    def __init__(self, seed: int, sometimes: Counter[str]) -> None:
        self.sometimes = sometimes
        self.cluster = PowerCluster(seed, torn=bool(seed % 2), digest_every=EVERY)
        self._seen: dict[str, tuple[int, ConsistencyStatus]] = {}
        self._bad: dict[str, int] = {}
        self._looks = 0
        self.random = self.cluster.random

    def evaluate(self) -> None:
        for replica in self.cluster.replicas.values():
            if not replica.up:
                if self._seen.get(replica.name, (0, ConsistencyStatus.OK))[1] is ConsistencyStatus.DIVERGED:
                    self.sometimes["power lost while the state was given up"] += 1
                    self._seen.pop(replica.name)
                continue
            standing, before = replica.turns.digester.consistency, self._seen.get(replica.name)
            self._seen[replica.name] = replica.incarnation, standing
            if standing is not ConsistencyStatus.DIVERGED or before == (replica.incarnation, standing):
                continue
            if before is None or before[0] != replica.incarnation:
                self.sometimes["started with a state that was given up"] += 1
            else:
                self.sometimes["given up"] += 1
                self.sometimes["given up by a leader"] += replica.core.role is Role.LEADER

    def wrong(self) -> list[str]:
        """Return the replicas whose state differs from the committed log."""
        replicas = self.cluster.replicas.values()
        return [one.name for one in replicas if any(entry.data.startswith(ROT) for entry in one.applied)]

    def run(self, seed: int) -> None:
        cluster, random = self.cluster, self.random
        for _ in range(3):
            goal = len(cluster.acknowledged) + random.randrange(5, 60)
            cluster.run(lambda goal=goal: len(cluster.acknowledged) >= goal, "load")  # type: ignore[misc]
            self._rot()
            self._bad.clear()
            if random.randrange(2):
                cluster.lose_power_after(random.choice(NAMES), 1 + random.randrange(60), everywhere=False)
            cluster.run(self._well, f"seed {seed}: one state everywhere")
            self.sometimes["healed"] += 1
            if all(any(entry.data.startswith(ROT) for entry in one.applied) for one in cluster.replicas.values()):
                self.sometimes["a wrong leader's snapshot made the wrong state the majority's"] += 1
                return
        cluster.run(cluster.settled, "rest")
        cluster.check()

    def _rot(self) -> None:
        """Corrupt an applied entry in one replica's state."""
        replica = self._victim()
        place = self.random.randrange(len(replica.applied))
        entry = replica.applied[place]
        replica.applied[place] = Entry(entry.term, entry.index, entry.kind, ROT + entry.data)
        who = "leader" if replica.core.role is Role.LEADER else "follower"
        self.sometimes[f"a {who}'s state rotted"] += 1

    def _victim(self) -> Replica:
        replicas = [one for one in self.cluster.replicas.values() if one.up and one.applied]
        leading = [one for one in replicas if one.core.role is Role.LEADER]
        return self.random.choice(leading if leading and self.random.randrange(2) else replicas)

    def _well(self) -> bool:
        """Return whether all replicas are up, with usable and equal states. The load continues meanwhile."""
        self.evaluate()
        self._looks += 1
        if self._looks % 32:
            return False  # comparing the states takes longer than a step
        replicas = list(self.cluster.replicas.values())
        wrong = self.wrong()
        for one in replicas:
            if one.up and one.name in wrong:
                self._note_snapshot(one)
        usable = all(one.up and one.turns.digester.consistency is ConsistencyStatus.OK for one in replicas)
        return usable and len(wrong) in (0, len(replicas))

    def _note_snapshot(self, replica: Replica) -> None:
        newest = replica.core.snapshot
        rotten = next(entry.index for entry in replica.applied if entry.data.startswith(ROT))
        if newest is not None and rotten <= newest.index and self._bad.get(replica.name) != newest.index:
            self._bad[replica.name] = newest.index
            self.sometimes["a snapshot of a wrong state"] += 1


def test_corrupt_state_is_detected_and_replaced() -> None:
    sometimes: Counter[str] = Counter()
    for seed in [int(_ONE)] if _ONE else [*range(SEEDS), *FAILED_ONCE]:
        try:
            Watched(seed, sometimes).run(seed)
        except Exception as error:
            repeat = f"SKERRY_SEED={seed} python -m pytest tests/simulation/raft/test_consistency.py"
            pytest.fail(f"{type(error).__name__} {error} | repeat: {repeat}", pytrace=_ONE is not None)
    if _ONE is None and SEEDS >= 30:
        weak = {what: sometimes[what] for what, least in AT_LEAST.items() if sometimes[what] < least}
        assert not weak, f"these happened too seldom: {weak} in {dict(sometimes)}"

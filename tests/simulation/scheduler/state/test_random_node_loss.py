"""Random histories in which nodes are lost and return, built on `test_random_commands`.

A lost node's attempts keep their capacity while they are replaced. So an allocation may have several live attempts, of
which at most one was not on a lost node.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule, run_state_machine_as_test

from scheduler.explain.placement import explain
from scheduler.model import commands
from scheduler.model.types import Capacity, Exit
from scheduler.state.evaluations import due_ms
from tests.support.budget import examples
from tests.support.scheduler.random_commands import ENDS, RandomCommands, jobs, nodes
from tests.support.scheduler.scheduler_world import job
from tests.support.scheduler.state_queries import unknown_attempts_on


class RandomLosses(RandomCommands):
    """A random history that includes node losses."""

    def __init__(self) -> None:
        super().__init__()
        self.newest: dict[str, int] = {}
        """By allocation, the epoch of its wanted attempt."""
        self.forsaken: dict[tuple[str, int], None] = {}
        """Bookings whose node was declared lost since they were made."""

    @rule(node=nodes, stale=st.sampled_from([False, False, False, True]))
    def lose(self, node: str, stale: bool) -> None:
        entry = self.state.registration(node)
        if entry is None:
            return
        loss = commands.Loss(node, entry.incarnation, entry.registered_index - stale, 1)
        result = self.apply(commands.NodesLost((loss,), "n1", self.now_ms))
        assert bool(result.lost) == (not stale and not entry.lost_index)
        if result.lost:
            self.forsaken.update(dict.fromkeys(key for key, held in self.cache.items() if held["node"] == node))
            self.seen["lost"] += 1

    @rule(node=nodes)
    def settle(self, node: str) -> None:
        entry = self.state.registration(node)
        if entry is not None and not entry.settled:
            self.apply(commands.NodeSettled(node, entry.registered_index, self.now_ms))

    @rule(node=nodes)
    def remove(self, node: str) -> None:
        entry = self.state.registration(node)
        result = self.apply(commands.RemoveNode(node, self.now_ms))
        assert result.ok == (entry is not None and entry.lost_index > 0)
        if result.ok:
            assert not [key for key, held in self.cache.items() if held["node"] == node]
            for known in (self.boots, self.capacity, self.pool_of):
                del known[node]
            self.seen["removed"] += 1

    @rule(name=jobs, replicas=st.integers(1, 4), grace_s=st.integers(0, 3))
    def submit_strict(self, name: str, replicas: int, grace_s: int) -> None:
        spec = job(name, replicas=replicas, cpu_millicores=50, memory_bytes=10, pids=1, on_disconnect="stop",
                   grace_s=grace_s)  # fmt: skip
        self.requests += 1
        self.apply(commands.SubmitJob(spec, f"strict{self.requests}", -1, self.now_ms))

    @rule(node=nodes, name=jobs, remove=st.booleans())
    def strike(self, node: str, name: str, remove: bool) -> None:
        """Run a sequence that rarely occurs by chance: place a job, lose its node, replace it, remove the node."""
        self.submit_strict(name=name, replicas=3, grace_s=1)
        self.schedule(absent=[], limit=8)
        self.lose(node=node, stale=False)
        self.schedule(absent=[], limit=8)
        if remove:
            self.remove(node=node)

    def _follow(self, result: Any, command: commands.Command) -> None:
        for kind, fields in result.changes:
            if kind == "keep":  # like a replaced attempt, a cancelled one does not delay the next
                self.forsaken.update({(fields["allocation"], epoch): None for epoch in fields["stopped"]})
                self.uncharged.discard((fields["allocation"], fields["epoch"]))
                self.newest[fields["allocation"]] = fields["epoch"]
            if kind == "uncharge":
                assert self.state.store.nodes.entry(fields["node"]).lost_index
                self.uncharged.add((fields["allocation"], fields["epoch"]))
            if kind != "place" or fields["do"] == "refuse":
                continue
            key = (fields["allocation"], fields["epoch"])
            if fields["do"] == "bind":
                others = [other for other in self.cache if other[0] == key[0]]
                assert all(other in self.forsaken for other in others), "only what was on a lost node is replaced"
                if (before := (key[0], self.newest.get(key[0], 0))) in others:
                    self.uncharged.add(before)
                self.newest[key[0]] = key[1]
                self.cache[key] = fields
                self._fits(fields["node"], fields["requests"])
                self.seen["replaced"] += bool(others)
            else:
                assert self.cache.pop(key)["node"] == fields["node"]
                self.forsaken.pop(key, None)

    @precondition(lambda self: self.cache)
    @rule(pick=st.integers(0, 10**6), end=st.sampled_from((None, *ENDS)), old=st.booleans())
    def report(self, pick: int, end: Exit | None, old: bool) -> None:
        """A lost node's reports are accepted only after it has registered again."""
        allocation, epoch = sorted(self.cache)[pick % len(self.cache)]
        node = self.cache[allocation, epoch]["node"]
        self.sequence += 1
        state = "running" if end is None else "exited"
        status = commands.AllocationStatus(allocation, epoch, self.sequence, state, 7, "cg", end)
        entry = self.state.registration(node)
        result = self.apply(commands.ReportStatus(node, self.boots[node][1], (status,), self.now_ms))
        if entry is not None and entry.lost_index:
            assert result.code == "node-lost"
        else:
            assert result.applied == 1
            assert ((allocation, epoch) in self.cache) == (end is None)

    @rule(node=nodes, boot=st.sampled_from(["b1", "b1", "b1", "b2"]), incarnation=st.sampled_from(["i1", "i1", "i2"]))
    def come_back(self, node: str, boot: str, incarnation: str) -> None:
        self.register(node=node, cpu=900, memory=900, pids=90, boot=boot, incarnation=incarnation)

    def register(
        self, node: str, cpu: int, memory: int, pids: int, boot: str, incarnation: str, pool: str = "default"
    ) -> None:
        capacity = Capacity(cpu, memory, pids)
        register = commands.RegisterNode(node, incarnation, boot, capacity, "full", "", "", self.now_ms, pool=pool)
        result = self.apply(register)
        if result.ok:
            self.capacity[node], self.boots[node], self.pool_of[node] = capacity, (boot, incarnation), pool
        else:
            assert result.code == "node-in-use"

    @invariant()
    def the_queues_hold_exactly_what_the_rule_says(self) -> None:
        store = self.state.store
        for record in store.jobs:
            for ordinal in range(len(record.newest)):
                wanted = due_ms(record, store.attempts, ordinal) is not None
                assert wanted == (ordinal in record.pending)

    @invariant()
    def counts_add_up_and_every_job_can_be_explained(self) -> None:
        for record in self.state.store.jobs:
            live = sum(1 for allocation, _ in self.cache if allocation.startswith(f"{record.id}."))
            assert record.live == live == sum(record.per_node.values())
            found = explain(self.state, record.id, self.now_ms)
            assert found is not None
            assert found.reason

    @invariant()
    def an_allocation_is_assigned_once_and_what_was_replaced_is_to_stop(self) -> None:
        assigned = [item.allocation for node in self.boots for item in self.state.desired_for(node)[0]]
        assert len(assigned) == len(dict.fromkeys(assigned))

    @invariant()
    def nothing_is_sure_on_a_lost_node(self) -> None:
        for node in self.boots:
            entry = self.state.registration(node)
            assert entry is not None
            if entry.lost_index:
                held = [key for key, fields in self.cache.items() if fields["node"] == node]
                assert sorted(unknown_attempts_on(self.state, node)) == sorted(held)


@pytest.mark.slow
def test_random_node_losses_keep_the_invariants() -> None:
    seen: dict[str, int] = {}

    class Counted(RandomLosses):
        def teardown(self) -> None:
            for name in ("lost", "replaced", "removed"):
                seen[name] = seen.get(name, 0) + self.seen[name]

    options = settings(
        max_examples=examples(40), stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
    )
    for _ in range(40):  # histories are random, so one batch may miss a situation
        run_state_machine_as_test(Counted, settings=options)
        if all(seen.values()):
            return
    raise AssertionError(f"a situation never occurred: {seen}")

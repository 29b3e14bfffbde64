"""A Hypothesis state machine that applies random commands to the FSM, and checks its invariants after each."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from agents.supervision.reconcile import Reconciler
from cluster import compatibility
from scheduler.errors import BadCommand
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.model import commands, resources
from scheduler.model.lifecycle import LIVE
from scheduler.model.types import (
    NO_CRON,
    Capacity,
    CronSchedule,
    Exit,
    LabelSelector,
    NodeTerm,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    Requirement,
    SpreadConstraint,
    Taint,
    TaintEffect,
    Toleration,
)
from scheduler.sessions.desired_state import DesiredStateTracker
from scheduler.state.apply.nodes import attributes
from scheduler.state.capacity import places
from scheduler.state.evaluations import due_ms
from scheduler.state.snapshot import FrozenState
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, LOST, OK, OOM, STOPPED, job
from tests.support.scheduler.state_queries import job_detail, node_detail, node_summaries, pending
from tests.support.scheduler.state_views import whole

NODES = ("a1", "a2", "a3")
JOBS = ("x", "y")
ENDS = (OK, BAD, OOM, LOST, STOPPED)

REQUESTS = {"cpu": "cpu_millicores", "memory": "memory_bytes", "pids": "pids", "ephemeral-storage": "storage_bytes"}
REQUESTS |= {name: name for name in ("x.io/a", "x.io/b", "x.io/c")}

nodes = st.sampled_from(NODES)
jobs = st.sampled_from(JOBS)
Booking = tuple[str, int]


def near(*words: str) -> LabelSelector:
    return LabelSelector({}, (Requirement("skerry/job", "In", words),))


EXTENDED: tuple[dict[str, int], ...] = ({"x.io/a": 2}, {}, {"x.io/b": 1, "x.io/a": 1}, {"x.io/c": 3})
"""What nodes announce, and then no longer."""
ASKED: tuple[dict[str, int], ...] = (
    *({},) * 7,
    {"x.io/a": 1},
    {"x.io/b": 1, "x.io/a": 1},
    {"x.io/c": 2},
    {"x.io/d": 1},
)
TOLERATIONS = (
    (), (Toleration("dedicated", "Exists", effect="NoExecute", seconds=2), Toleration("dedicated", "Exists")),
    (), (Toleration("dedicated", "Exists"),),
)  # fmt: skip
MINUTELY = CronSchedule("* * * * *")
RULES = {
    3: PlacementRules(pod_affinity=PodAffinityRules(required_anti=(PodAffinityTerm("skerry/node", near("x", "y")),))),
    4: PlacementRules(spread=(SpreadConstraint("skerry/node", label_selector=near("x", "y")),)),
    5: PlacementRules(node_terms=(NodeTerm((Requirement("disk", "NotIn", ("b",)),)),)),
} | dict.fromkeys((0, 1, 2, 6), PlacementRules())

PROFILES = ("", "spread", "binpack", "balanced", "fragmentation", "another-package's")


class RandomCommands(RuleBasedStateMachine):
    """A random history of commands."""

    def __init__(self) -> None:
        super().__init__()
        self.state, self.mirror_of = FSM(), FSM()
        self.restarted = FSM()
        """Becomes now and then what is read back from a frozen `state`."""
        self.held: tuple[FrozenState, bytes] | None = None
        self.now_ms = 1_000
        self.sequence = 0
        self.cache: dict[Booking, dict[str, Any]] = {}
        """(allocation, epoch) → node, requests, ports of what was bound and not released."""
        self.quota: dict[str, int] = {}
        self.capacity: dict[str, Capacity] = {}
        self.pool_of: dict[str, str] = {}
        self.percent = {"default": (100, 100), "gpu": (100, 100)}
        """Of CPU and memory, by pool."""
        self.boots: dict[str, tuple[str, str]] = {}
        self.granted: dict[tuple[str, str], tuple[bytes, int, int, str]] = {}
        self.uncharged: set[tuple[str, int]] = set()
        """The attempts whose quota has passed to a replacement."""
        self.requests = 0
        self.agents: dict[str, tuple[int, DesiredStateTracker, Reconciler]] = {}
        """By node: index of the registration, what its agent was told, and what that made of it."""
        self.seen: Counter[str] = Counter()

    def apply(self, command: commands.Command) -> Any:
        data = commands.encode(command)
        index = self.state.index + 1
        result, twin = self.state.apply(index, 1, data), self.mirror_of.apply(index, 1, data)
        assert result == twin == self.restarted.apply(index, 1, data)
        self._follow(result, command)
        return result

    @initialize(cpu=st.integers(300, 900), replicas=st.integers(2, 5), ask=st.integers(50, 250))
    def begin(self, cpu: int, replicas: int, ask: int) -> None:
        """Two nodes and a job, so that something happens from the first step on."""
        for node in NODES[:2]:
            self.register(node=node, cpu=cpu, memory=900, pids=90, boot="b1", incarnation="i1", pool="default")
        self.submit(name="x", replicas=replicas, cpu=ask, memory=10, ports=[], kind="service", policy="OnFailure",
                    expected=-1)  # fmt: skip
        self.schedule(absent=[], limit=3)

    def _follow(self, result: Any, command: commands.Command) -> None:
        may_release = isinstance(command, commands.ReportStatus | commands.RegisterNode)
        for kind, fields in result.changes:
            if kind != "place":
                continue
            if fields["do"] == "refuse":
                self.seen[f"refuse {fields['why'].partition(':')[0]}"] += 1
                continue
            self.seen[fields["do"]] += 1
            key = (fields["allocation"], fields["epoch"])
            if fields["do"] == "bind":
                assert isinstance(command, commands.Plan)
                assert not [other for other in self.cache if other[0] == key[0]], "one live attempt an allocation"
                self.cache[key] = fields
                self._fits(fields["node"], fields["requests"])
                self._is_within_quota(fields["requests"])
            else:
                assert may_release, "only a node's report or reboot frees capacity"
                assert self.cache.pop(key)["node"] == fields["node"]

    def _fits(self, node: str, asked: dict[str, int]) -> None:
        capacity = resources.capacity_fields(self.capacity[node])
        factors = dict(zip(("cpu_millicores", "memory_bytes"), self.percent[self.pool_of[node]], strict=True))
        for key, amount in asked.items():
            booked = sum(fields["requests"].get(key, 0) for fields in self.cache.values() if fields["node"] == node)
            assert amount == 0 or 100 * booked <= capacity.get(key, 0) * factors.get(key, 100), (
                f"{node} is over its {key}"
            )
            assert amount <= capacity.get(key, 0), "overcommit makes no node larger for one request"

    def _taken(self) -> dict[str, int]:
        asked = [fields["requests"] for key, fields in self.cache.items() if key not in self.uncharged]
        totals = {name: sum(requests.get(key, 0) for requests in asked) for name, key in REQUESTS.items()}
        return {name: total for name, total in {**totals, "allocations": len(asked)}.items() if total}

    def _is_within_quota(self, asked: dict[str, int]) -> None:
        taken = self._taken()
        for name, most in self.quota.items():
            if name == "allocations" or asked.get(REQUESTS[name]):
                assert taken.get(name, 0) <= most, f"the namespace is over its quota of {name}"

    @rule(name=st.sampled_from([*REQUESTS, "allocations"]), most=st.integers(0, 900), remove=st.booleans())
    def limit(self, name: str, most: int, remove: bool) -> None:
        """Change the quota of the jobs' namespace. Running allocations are not affected."""
        most = most % 7 if name == "allocations" else most
        held = dict(self.cache)
        put, gone = ({}, (name,)) if remove else ({name: most}, ())
        assert not self.apply(commands.SetNamespace("default", put, gone, 0, self.now_ms)).code
        assert self.cache == held
        self.quota.pop(name, None)
        self.quota.update(put)

    @rule(pool=st.sampled_from(["default", "gpu"]), cpu=st.sampled_from([None, 100, 150, 333]),
          memory=st.sampled_from([None, 100, 120, 200]), remove=st.booleans())  # fmt: skip
    def overcommit(self, pool: str, cpu: int | None, memory: int | None, remove: bool) -> None:
        """Change the capacity that nodes offer. Placed allocations are not affected."""
        held, before = dict(self.cache), self.percent[pool]
        command = commands.RemovePool(pool, self.now_ms) if remove else commands.SetPool(pool, cpu, memory, self.now_ms)
        assert not self.apply(command).code
        assert self.cache == held
        self.percent[pool] = (100, 100) if remove else (cpu or before[0], memory or before[1])

    @rule(namespace=st.sampled_from(["", "default"]), profile=st.sampled_from(PROFILES))
    def choose(self, namespace: str, profile: str) -> None:
        """Change the scheduling profile, perhaps to one that this replica lacks. Placed allocations stay."""
        held = dict(self.cache)
        assert not self.apply(commands.SetProfile(namespace, profile, self.now_ms)).code
        assert self.cache == held

    @rule()
    def reserve(self) -> None:
        """Reserve capacity for a starving job."""
        if self.apply(commands.Reserve(self.now_ms)).changes:
            self.seen["reserve"] += 1

    @rule(node=nodes, cpu=st.integers(0, 900), memory=st.integers(0, 900), pids=st.integers(0, 90),
          boot=st.sampled_from(["b1", "b1", "b1", "b2"]), incarnation=st.sampled_from(["i1", "i1", "i2"]),
          pool=st.sampled_from(["default", "default", "gpu"]))  # fmt: skip
    def register(self, node: str, cpu: int, memory: int, pids: int, boot: str, incarnation: str, pool: str) -> None:
        rebooted = node in self.boots and self.boots[node][0] != boot
        held = [key for key, fields in self.cache.items() if fields["node"] == node]
        capacity = Capacity(cpu, memory, pids, cpu, EXTENDED[memory % len(EXTENDED)])
        self.apply(commands.RegisterNode(node, incarnation, boot, capacity, "full", "", "", self.now_ms, pool=pool))
        self.capacity[node], self.boots[node], self.pool_of[node] = capacity, (boot, incarnation), pool
        assert [key for key in held if key in self.cache] == ([] if rebooted else held)

    @rule(
        name=jobs,
        replicas=st.integers(0, 4),
        cpu=st.integers(0, 300),
        memory=st.integers(0, 300),
        ports=st.lists(st.sampled_from([80, 81]), unique=True, max_size=1),
        kind=st.sampled_from(["service", "batch"]),
        policy=st.sampled_from(["OnFailure", "Never"]),
        expected=st.sampled_from([-1, -1, -1, -1, 1]),
    )
    def submit(self, name: str, replicas: int, cpu: int, memory: int, ports: list[int], kind: str, policy: str,
               expected: int) -> None:  # fmt: skip
        self.requests += 1
        spec = job(name, replicas=replicas, cpu_millicores=cpu, memory_bytes=memory, ports=tuple(ports), kind=kind,
                   restart_policy=policy, backoff_limit=1, priority=cpu % 3,
                   node_selector=(("disk", "a"),) if memory % 8 == 3 else (),
                   tolerations=TOLERATIONS[memory % len(TOLERATIONS)],
                   rules=RULES[cpu % 7], udp=(80,) if cpu % 5 == 1 else (), pids=40 if cpu % 4 == 2 else 10,
                   storage_bytes=3 * memory if cpu % 4 == 1 else 0, extended=ASKED[memory % len(ASKED)],
                   cron=MINUTELY if kind == "batch" and cpu % 2 else NO_CRON, gang=memory % 5 == 4,
                   pool=("default", "default", "default", "gpu", "all")[(cpu + memory) % 5])  # fmt: skip
        request = f"r{self.requests}"
        result = self.apply(commands.SubmitJob(spec, request, expected, self.now_ms))
        if not result.code:
            body = commands.encode(commands.SubmitJob(spec, request, expected, 0))
            self.granted[name, request] = (body, result.index, result.version, result.outcome)

    @precondition(lambda self: self.granted)
    @rule(pick=st.integers(0, 10**6), later=st.integers(0, 5000))
    def submit_again(self, pick: int, later: int) -> None:
        key = sorted(self.granted)[pick % len(self.granted)]
        body, index, version, outcome = self.granted[key]
        command = commands.decode(body)
        assert isinstance(command, commands.SubmitJob)
        record = self.state.store.jobs.by_id[f"default/{key[0]}"]
        if key[1] not in record.requests:
            return
        before = record.version
        result = self.apply(
            commands.SubmitJob(command.job, command.request_id, command.expected_version, self.now_ms + later)
        )
        assert (result.index, result.version, result.outcome, result.repeated) == (index, version, outcome, True)
        assert record.version == before

    @rule(name=jobs)
    def stop(self, name: str) -> None:
        self.requests += 1
        self.apply(commands.StopJob("default", name, f"r{self.requests}", self.now_ms))

    @rule(name=jobs)
    def start(self, name: str) -> None:
        """Start a run of a periodic job."""
        run = commands.Run(f"default/{name}", self.state.job_version(f"default/{name}"), self.now_ms)
        self.seen.update(fields["phase"] for _, fields in self.apply(commands.StartRuns((run,), self.now_ms)).changes)

    @rule(absent=st.lists(nodes, max_size=1), limit=st.integers(1, 8))
    def schedule(self, absent: list[str], limit: int) -> None:
        made = make_plan(self.state, self.now_ms, limit=limit, absent=absent)
        assert made == make_plan(self.mirror_of, self.now_ms, limit=limit, absent=absent)
        result = self.apply(commands.Plan(made.placements, "n1", "random", self.now_ms))
        assert result.refused == (), "a plan for the present state is never refused"

    @rule(node=nodes, limit=st.integers(1, 6))
    def plan_blindly(self, node: str, limit: int) -> None:
        """Propose pending allocations for one node, with fallback nodes, whether they fit or not."""
        entry = self.state.registration(node)
        spares = tuple((name, 1) for name in NODES[: limit % 3])
        items = pending(self.state, self.now_ms, limit=limit)
        placements = tuple(
            commands.Placement(
                item.allocation,
                item.attempt,
                self.state.job_version(item.job),
                node,
                entry.generation if entry else 1,
                spares=spares,
            )
            for item in items
        )
        result = self.apply(commands.Plan(placements, "n3", "blind", self.now_ms))
        assert len(result.placed) + len(result.refused) == len(placements)

    @rule(name=jobs, ordinal=st.integers(0, 5), attempt=st.integers(1, 3), version=st.integers(0, 3), node=nodes,
          generation=st.integers(1, 3), copies=st.integers(1, 2))  # fmt: skip
    def plan_anything(
        self, name: str, ordinal: int, attempt: int, version: int, node: str, generation: int, copies: int
    ) -> None:
        placement = commands.Placement(f"default/{name}.{ordinal}", attempt, version, node, generation)
        self.apply(commands.Plan((placement,) * copies, "n2", "random", self.now_ms))

    @precondition(lambda self: self.cache)
    @rule(pick=st.integers(0, 10**6), end=st.sampled_from((None, *ENDS)), old=st.booleans())
    def report(self, pick: int, end: Exit | None, old: bool) -> None:
        allocation, epoch = sorted(self.cache)[pick % len(self.cache)]
        node = self.cache[allocation, epoch]["node"]
        self.sequence += 1
        status = commands.AllocationStatus(
            allocation, epoch, -1 if old else self.sequence, "running" if end is None else "exited", 7, "cg", end
        )
        result = self.apply(commands.ReportStatus(node, self.boots[node][1], (status,), self.now_ms))
        assert (result.applied, result.stale) == ((0, 1) if old else (1, 0))
        assert ((allocation, epoch) in self.cache) == (old or end is None)

    @rule(node=nodes, name=jobs, ordinal=st.integers(0, 5), epoch=st.integers(1, 60), exited=st.booleans())
    def report_anything(self, node: str, name: str, ordinal: int, epoch: int, exited: bool) -> None:
        key = (f"default/{name}.{ordinal}", min(epoch, self.state.index))  # no node can know a future epoch
        if key in self.cache and self.cache[key]["node"] == node:
            return
        self.sequence += 1
        status = commands.AllocationStatus(
            *key, self.sequence, "exited" if exited else "running", 7, "cg", OK if exited else None
        )
        before = dict(self.cache)
        result = self.apply(commands.ReportStatus(node, self.boots.get(node, ("", "?"))[1], (status,), self.now_ms))
        assert self.cache == before
        if result.unknown:
            stops = self.apply(commands.StopUnknown(node, result.unknown, self.now_ms)).stops
            assert stops == result.unknown

    @rule(node=nodes, state=st.sampled_from(["ready", "cordoned"]))
    def cordon(self, node: str, state: str) -> None:
        self.apply(commands.SetNodeState(node, state, self.now_ms))

    @rule(by_ms=st.sampled_from([1, 1000, 40_000, 100_000]))
    def wait(self, by_ms: int) -> None:
        self.now_ms += by_ms

    @rule(data=st.binary(max_size=30).filter(lambda data: commands.rules_in(data) <= compatibility.RULES))
    def garbage(self, data: bytes) -> None:
        """Random bytes that look like a newer version's command are left out, because those stop a replica."""
        index = self.state.index + 1
        for state in (self.state, self.mirror_of, self.restarted):
            with pytest.raises(BadCommand):
                state.apply(index, 1, data)

    @rule()
    def restart(self) -> None:
        """Check that the previous frozen state is unchanged, and that a new snapshot can be restored."""
        if self.held is not None:
            frozen, before = self.held
            assert b"".join(frozen.chunks()) == before
        data = b"".join(self.state.freeze().chunks())
        self.held = (self.state.freeze(), data)
        self.restarted.restore(self.state.index, self.state.term, [data])
        self.seen["restart"] += 1

    @rule(node=nodes, key=st.sampled_from(["disk", "zone"]), value=st.sampled_from(["a", "b"]), remove=st.booleans())
    def label(self, node: str, key: str, value: str, remove: bool) -> None:
        put, gone = ({}, (key,)) if remove else ({key: value}, ())
        self.apply(commands.SetNodeLabels(node, put, gone, self.now_ms))

    @rule(node=nodes, effect=st.sampled_from(list(TaintEffect)), remove=st.booleans())
    def taint(self, node: str, effect: TaintEffect, remove: bool) -> None:
        put = () if remove else (Taint("dedicated", "db", effect),)
        gone = (("dedicated", effect.value),) if remove else ()
        self.apply(commands.SetNodeTaints(node, put, gone, self.now_ms))

    @rule()
    def evict(self) -> None:
        """Evict the allocations whose tolerations have expired, and check that no eviction is still due."""
        slots = list(self.state.store.nodes.evicting)
        command, _ = attributes.eviction_due(self.state.store, self.now_ms, slots)
        if command is not None:
            self.seen["evict"] += len(self.apply(command).changes)
            assert attributes.eviction_due(self.state.store, self.now_ms, slots)[0] is None

    @rule(
        before_ms=st.sampled_from([0, 1_000, 50_000, 10**9]),
        keep=st.sampled_from([0, 1, 3, 100]),
        at_once=st.integers(1, 6),
    )
    def collect(self, before_ms: int, keep: int, at_once: int) -> None:
        result = self.apply(commands.Collect(before_ms, keep, at_once, self.now_ms))
        for name in result.jobs:
            assert not [key for key in self.cache if key[0].startswith(f"{name}.")], "what is booked is not garbage"
            for key in [key for key in self.granted if f"default/{key[0]}" == name]:
                del self.granted[key]
            self.seen["collect"] += 1

    @invariant()
    def the_twins_agree(self) -> None:
        assert self.state.digest() == self.mirror_of.digest() == self.restarted.digest()
        if self.state.index % 16 == 0:
            assert whole(self.restarted) == whole(self.state)

    @invariant()
    def a_namespace_has_what_its_live_attempts_and_placeholders_have(self) -> None:
        for store in (self.state.store, self.restarted.store):
            held = store.placeholders.held_quota("default")
            assert store.namespaces.usage.of("default") == places.plus(self._taken(), held)

    @invariant()
    def allocated_capacity_matches_the_attempts(self) -> None:
        for shown in node_summaries(self.state):
            held = [fields for fields in self.cache.values() if fields["node"] == shown.id]
            for key, amount in shown.allocated.items():
                assert amount == sum(fields["requests"].get(key, 0) for fields in held)
            ports = [port for fields in held for port in fields["ports"]]
            assert len(ports) == len(set(ports)), "a port has one holder"
            detail = node_detail(self.state, shown.id)
            assert detail is not None
            assert sorted(detail.ports, key=str) == sorted(ports, key=str)

    @invariant()
    def the_queues_hold_exactly_what_the_rule_says(self) -> None:
        store = self.state.store
        for record in store.jobs:
            for ordinal in range(len(record.newest)):
                wanted = due_ms(record, store.attempts, ordinal) is not None
                assert wanted == (ordinal in record.pending)
            replaces = bool(record.rollout.queued) and not record.quarantine  # the planner must find those a place
            assert (replaces or len(record.pending) > 0) == (record.id in store.jobs.pending)
        ready = {item.allocation for item in pending(self.mirror_of, self.now_ms)}
        assert not ready & {allocation for allocation, _ in self.cache}

    @invariant()
    def each_node_is_told_to_run_or_to_stop_everything_it_holds(self) -> None:
        for node in self.boots:
            assignments, stops = self.state.desired_for(node)
            told = {(item.allocation, item.epoch) for item in assignments}
            ordered = {(item.allocation, item.epoch) for item in stops}
            held = {key for key, fields in self.cache.items() if fields["node"] == node}
            assert not told & ordered
            assert told <= held
            assert held <= told | ordered

    @invariant()
    def what_an_agent_is_told_bit_by_bit_adds_up_to_its_set(self) -> None:
        state = self.restarted
        for number, node in enumerate(self.boots):
            if (state.index + number) % 3:
                continue  # so that several commands go by between two messages
            registered = state.registration(node).registered_index
            index, told, agent = self.agents.get(node, (0, None, Reconciler()))
            if index != registered:
                told = DesiredStateTracker(state, node, 0)
            wanted = told.next() if told.has_changes() else None
            if wanted is not None:
                agent.apply_desired(wanted)
                self.seen["told a change" if wanted.since else "told all"] += 1
            self.agents[node] = registered, told, agent
            assignments, stops = state.desired_for(node)
            for known, due in ((agent._assignments, assignments), (agent._stops, stops)):
                over = {} if wanted is not None else {key: known[key] for key in known if key not in self.cache}
                assert known == over | {(item.allocation, item.epoch): item for item in due}

    @invariant()
    def counts_add_up_and_every_job_can_be_explained(self) -> None:
        for record in self.state.store.jobs:
            live = sum(1 for allocation, _ in self.cache if allocation.startswith(f"{record.id}."))
            assert record.live == live == sum(record.per_node.values())
            found = explain(self.state, record.id, self.now_ms)
            assert found is not None
            assert found.reason
            shown = job_detail(self.state, record.id)
            assert shown is not None
            assert sum(item.state in LIVE for item in shown.allocations) == live

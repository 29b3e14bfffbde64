"""Selectors for a whole system, slow probes, later allocations and proof per target, through the engine."""

from __future__ import annotations

import asyncio
import time
from random import Random

import msgspec
import pytest

from chaos.backends.protocols import Allocation, Backend, Completed, Evidence, NoResponse
from chaos.errors import ScenarioInvalid, SelectorUnresolved
from chaos.faults import members
from chaos.faults.engine import Engine
from chaos.faults.members import MemberWatcher
from chaos.faults.parameters import PARAMETERS, parse_seconds
from chaos.faults.selectors import Member, Roles, check_selector, resolve, resolve_groups
from chaos.faults.steps import ScheduledFault, Step

AGENTS = ("a1", "a2", "a3")
M1, M2, M3, WEB = ALL = ("default/m1.0", "default/m2.0", "default/m3.0", "default/web.0")


class System:
    """One job for each member, of which m2 leads, and a web server. It stands in for the engine's whole backend."""

    def __init__(self):
        self.listed = [Allocation(id, AGENTS[n % 3], 1, f"10.0.0.{n}", "running") for n, id in enumerate(ALL)]
        self.roles = {M1: "follower", M2: "leader", M3: "follower"}
        self.probe_s, self.faults, self.times_s, self.idle = {}, {}, [], set()
        probes = {"leader": "leader", "follower": "follower"}
        watcher = MemberWatcher(self, ("m1", "m2", "m3", "web"), probes, self, "r")
        self.engine = Engine(Backend("proxy", None, None, self, self, workloads=self), self, Random(1), "r", watcher)

    def emit(self, event, /, **fields):
        if event != "member":
            self.times_s.append((event, time.monotonic()))

    async def known_roles(self, refresh_leader):
        return Roles("n1", ("n1",), AGENTS)

    def unreached(self, nodes):
        return [node for node in nodes if node not in AGENTS]

    async def allocations(self):
        return list(self.listed)

    async def hold(self, fault, subjects, effect, scope):
        self.faults[fault], self.scope = subjects, scope

    impair = hold

    async def heal(self, fault):
        return Evidence({subject: int(not any(id in subject for id in self.idle)) for subject in self.faults[fault]})

    async def wait_for_start(self, allocations):
        return {}

    async def run(self, allocation, command, timeout_s):
        await asyncio.sleep(min(timeout_s, self.probe_s.get(allocation, 0)))
        if self.probe_s.get(allocation, 0) > timeout_s:
            raise NoResponse("timeout")
        return Completed(int(self.roles.get(allocation) != command[-1]), b"", b"")

    async def inject(self, fault, **fields):
        await self.engine.inject(ScheduledFault(fault, step(fault, **fields), 0, 1))
        return set(self.faults[f"r-{fault}"])


def step(fault, **fields):
    return msgspec.convert({"t": "0s", "fault": fault, **fields}, Step)


@pytest.fixture
def system(monkeypatch):
    for name, value in {"MATCH_TIMEOUT_S": 0.05, "RETRY_S": 0.005, "OVERDUE_S_MIN": 0.03}.items():
        monkeypatch.setattr(members, name, value)
    return System()


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("role:leader", {M2}),
        ("job:m*/follower", {M1, M3}),
        ("job:m?", {M1, M2, M3}),
        ("job:*@a1", {M1, WEB}),
        ("job:m1/leader+job:m2/leader+job:m3/leader", {M2}),
        ("job:m1/leader/any+job:m2@a3+job:web", {WEB}),
        ("job:m*/any@a3", {M3}),
        ("role:follower@a3/any", {M3}),
    ],
)
async def test_selector_matches_across_jobs(system, target, expected):
    assert await system.inject("kill", target=target) == expected


@pytest.mark.parametrize("misspelt", ["job:wbe", "job:x*", "job:web/7", "job:web@a9", "role:laeder"])
async def test_misspelt_part_of_a_union_is_an_error(system, misspelt):
    with pytest.raises(SelectorUnresolved, match=misspelt):
        await system.inject("kill", target=f"job:m1+{misspelt}")


@pytest.mark.parametrize("selector", ["(leader", "(leader+rest)", "()/any", "replicas/any/any", "role:", "role:any"])
def test_malformed_selector_is_rejected(selector):
    with pytest.raises(ScenarioInvalid):
        check_selector(selector, "here")


@pytest.mark.parametrize("selection", ["replicas", "followers", "agent:*", "job:m*", "role:up", "(job:m*+job:web)"])
def test_minority_and_majority_are_complementary(selection):
    allocations = tuple(Member(id, "a1", 1, "10.0.0.1", "running", ("up",)) for id in ALL)
    roles = Roles("n1", ("n1", "n2", "n3", "n4", "n5"), AGENTS, members=allocations)
    everyone = resolve(selection.strip("()"), roles, Random(0))
    for seed in range(10):
        sides = Random(seed).sample([f"{selection}/minority", f"{selection}/majority"], 2)
        groups = dict(zip(sides, resolve_groups(sides, roles, Random(seed)), strict=True))
        assert sorted(sum(groups.values(), ())) == sorted(everyone)
        assert len(groups[f"{selection}/minority"]) == (len(everyone) - 1) // 2


@pytest.mark.parametrize(
    ("fault", "fields", "count"),
    [
        ("kill", {"target": "job:m*/any+job:m1"}, 2),
        ("partition", {"groups": ["job:m*/any", "job:m1"]}, 2),
        ("cut", {"from": "job:m*/any", "to": "job:m1"}, 1),
        ("cut", {"from": "job:m*/any", "to": "job:m1+job:m2+job:m3"}, 2),
    ],
)
async def test_sample_avoids_a_job_that_the_fault_also_names(system, fault, fields, count):
    for _ in range(10):
        assert len(await system.inject(fault, **fields)) == count
        await system.engine.heal_all()


@pytest.mark.parametrize(
    ("fault", "fields", "is_problem"),
    [
        ("partition", {"groups": ["job:m1", "rest"]}, True),
        ("isolate", {"target": "job:m1"}, True),
        ("partition", {"groups": ["job:m1", "job:m2"]}, False),
    ],
)
async def test_member_on_the_host_network_does_not_escape_unnoticed(system, fault, fields, is_problem):
    system.listed[2] = Allocation(M3, "a3", 1, "", "running")
    await system.inject(fault, **fields)
    await system.engine.heal_all()
    assert [f"did not cover {M3}" in problem for problem in system.engine.unproven] == [True] * is_problem


async def test_union_waits_for_an_election(system):
    del system.roles[M2]
    asyncio.get_running_loop().call_later(0.02, system.roles.update, {M3: "leader"})
    assert await system.inject("kill", target="role:leader+job:web") == {M3, WEB}


async def test_resumed_member_has_no_role_until_it_is_probed_again(system):
    watcher, seen = MemberWatcher(system, ("m2",), {"leader": "leader"}, system, "r"), []
    for state, probe in (("running", True), ("paused", True), ("running", False), ("running", True)):
        system.listed[1] = msgspec.structs.replace(system.listed[1], state=state)
        await watcher.refresh(probe=probe)
        seen.append(watcher.members[0].roles)
    assert seen == [("leader",), (), (), ("leader",)]


async def test_slow_probes_are_awaited_but_one_that_hangs_is_not(system):
    system.probe_s = {M1: 0.15, M2: 3600, M3: 0.2}
    tasks = asyncio.all_tasks()
    async with asyncio.timeout(10):
        assert await system.inject("kill", target="role:follower") == {M1, M3}
    assert asyncio.all_tasks() == tasks


async def test_fault_that_waited_for_a_probe_keeps_its_duration_and_its_turn(system):
    system.probe_s = {M2: 0.15}
    first, second = step("kill", target="role:leader"), step("pause", target="job:web")
    await system.engine.run([ScheduledFault("f1", first, 0, 0.2), ScheduledFault("f2", second, 0.2, 0.3)])
    assert [event for event, _ in system.times_s] == ["fault", "heal", "fault", "heal"]
    assert system.times_s[1][1] - system.times_s[0][1] > 0.1


async def test_fault_on_workloads_is_in_place_before_a_simultaneous_fault_stops_an_agent(system):
    held_at_pause = []

    async def set_effect(node, effect):
        held_at_pause.append(list(system.faults))

    async def hold_slowly(*arguments):
        await asyncio.sleep(0.01)
        await system.impair(*arguments)

    system.set_effect, system.hold = set_effect, hold_slowly
    agent, job = step("pause", target="agent:a2"), step("pause", target="job:web")
    await system.engine.run([ScheduledFault("f1", agent, 0, 0.01), ScheduledFault("f2", job, 0, 0.01)])
    assert held_at_pause[0] == ["r-f2"]


@pytest.mark.parametrize(
    ("fault", "fields", "new", "cut_from"),
    [
        ("isolate", {"target": "job:web"}, "default/web.1", {*AGENTS, WEB}),
        ("isolate", {"target": "job:web/0+job:m*/any+role:leader"}, "default/m2.1", set()),
        ("partition", {"groups": ["job:m*", "job:web"]}, "default/m4.0", {WEB}),
        ("partition", {"groups": ["rest", "job:m*"]}, "default/m1.1", {WEB}),
        ("partition", {"groups": ["role:leader", "rest"]}, "default/m2.1", {M2}),
        ("partition", {"groups": ["job:m1", "rest"]}, "outside/m2.1", set()),
        ("partition", {"groups": ["job:m*/majority", "job:web"]}, "default/m2.1", set()),
        ("partition", {"groups": ["job:m*@a1", "job:m*@a2"]}, "default/m1.1", {M1}),
        ("partition", {"groups": ["job:m1+agent:a2", "rest"]}, "default/web.1", set()),
        ("bridge", {"groups": ["job:m*", "rest"], "bridge": "job:m2"}, "default/m2.1", set()),
        ("cut", {"from": "job:web", "to": "job:web+job:m1"}, "default/web.1", {WEB, M1}),
    ],
)
async def test_later_allocation_joins_the_side_that_names_it(system, fault, fields, new, cut_from):
    before = await system.inject(fault, **fields)
    after = system.scope.extend([*system.listed, Allocation(new, "a2", 1, "10.0.0.9", "starting")])
    assert {target for source, target in after if source == new} == cut_from
    assert {link for link in after if new not in link} == before


@pytest.mark.parametrize("selection", ["job:m*", "(job:m1+job:m2+job:m3+job:m4)"])
@pytest.mark.parametrize("new", ["default/m4.0", "default/m1.1"])
async def test_restarted_or_later_allocation_does_not_bridge_a_minority_and_its_majority(system, selection, new):
    system.listed.append(Allocation("default/m4.0", "a1", 1, "10.0.0.8", "exited", is_backing_off=True))
    await system.inject("partition", groups=[f"{selection}/minority", f"{selection}/majority"])
    (minority,) = system.scope.targets[f"{selection}/minority"]
    after = system.scope.extend([Allocation(new, "a1", 1, "10.0.0.9", "starting")])
    assert {target for source, target in after if source == new} == {minority}


async def test_agent_gets_only_the_patterns_that_can_gain_members_on_its_node(system):
    await system.inject("kill", target="job:web@a1+job:m1*+job:m3/any+role:leader")
    assert [system.scope.jobs(node) for node in ("a1", "a2")] == [("default/m1*", "default/web"), ("default/m1*",)]


@pytest.mark.parametrize(
    ("fault", "fields", "is_problem"),
    [
        ("isolate", {"target": "job:m1+job:m2+job:m3"}, True),
        ("pause", {"target": "job:m1+job:m2+job:m3"}, True),
        ("isolate", {"target": "job:m*"}, False),
        ("loss", {"target": "job:m1+job:m3", "loss": "1%"}, False),
        ("partition", {"groups": ["job:m2+job:m3", "rest"]}, False),
    ],
)
async def test_fault_is_not_proven_for_an_untouched_target(system, fault, fields, is_problem):
    system.idle = {M3, WEB}
    await system.inject(fault, **fields)
    await system.engine.heal_all()
    (text,) = system.engine.unproven + system.engine.notes
    assert f"not proven for {M3}:" in text
    assert bool(system.engine.unproven) == is_problem


async def test_target_that_another_fault_holds_needs_no_proof(system):
    await system.inject("kill", target="job:m3")
    await system.inject("pause", target="job:m2+job:m3")
    system.idle = {M3}
    await system.engine.heal("pause")
    assert (system.engine.unproven, system.engine.proofs["pause"].untouched) == ([], [M3])


def test_durations_are_written_as_in_job_files():
    expected = {"1h": 3600, "1.5min": 90, "90": 90, "0.5ms": 0.0005, "2m + 5s": 125}
    assert {text: parse_seconds(text, "for") for text in expected} == expected
    assert PARAMETERS["offset"].parse("-400d", "offset") == -400 * 86_400_000
    with pytest.raises(ScenarioInvalid, match="unit"):
        PARAMETERS["latency"].parse("100", "latency")

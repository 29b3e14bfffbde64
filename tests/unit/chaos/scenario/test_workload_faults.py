"""Faults on allocations: their selectors, their links, role probes, and the proof that a fault took effect."""

from __future__ import annotations

import asyncio
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.protocols import Allocation, Backend, Completed, Evidence, NoResponse
from chaos.errors import ChaosError, FaultUnsupported, ScenarioInvalid, SelectorUnresolved
from chaos.faults import members
from chaos.faults.engine import Engine
from chaos.faults.members import MemberWatcher
from chaos.faults.proof import idle_cuts
from chaos.faults.selectors import Roles
from chaos.faults.steps import ScheduledFault, Step, check_fault, check_steps_supported
from chaos.trace.events import trace_of
from tests.support.traces.emits import validate

AGENTS = ("a1", "a2", "a3")
E0, E1, E2 = ETCD = tuple(f"default/etcd.{index}" for index in range(3))
WEB = "shop/web.0"


class FakeWorkloads:
    """Three allocations of etcd, one for each node, and a web server on a1. Every fault touches `packets`."""

    def __init__(self):
        self.listed = [Allocation(id, AGENTS[n % 3], 1, f"10.0.0.{n}", "running") for n, id in enumerate((*ETCD, WEB))]
        self.leader = E1
        self.packets, self.lapsed, self.error = 5, (), None
        self.faults, self.injected = {}, []
        self.probing = self.probing_max = 0
        self.gate = None
        self.without_endpoint = ()

    async def wait_for_start(self, allocations):
        return {}

    def unreached(self, nodes):
        return [node for node in nodes if node in self.without_endpoint]

    async def allocations(self):
        return list(self.listed)

    async def hold(self, fault, allocations, effect, scope):
        if self.error:
            raise self.error
        self.faults[fault], self.last_id = allocations, fault
        self.injected.append(set(allocations))

    impair = hold

    async def heal(self, fault):
        return Evidence(dict.fromkeys(self.faults.pop(fault, ()), self.packets), self.lapsed)

    async def run(self, allocation, command, timeout_s):
        code, gate = int(allocation != self.leader), self.gate
        self.probing += 1
        self.probing_max = max(self.probing, self.probing_max)
        await (gate.wait() if gate else asyncio.sleep(0))
        self.probing -= 1
        if command[-1] == "hang":
            raise NoResponse("timeout")
        return Completed(127, b"", b"typo: not found\n") if command[-1] == "typo" else Completed(code, b"", b"")


class Harness:
    """An engine on fake workloads and fake control links."""

    def __init__(self, *, jobs=(), probe="is-leader", reachable=True, seed=1):
        self.workloads, self.events, self.control = FakeWorkloads(), [], []
        links = SimpleNamespace(matrix=self._matrix, impair=self._impair, heal=lambda _: asyncio.sleep(0))
        workloads = self.workloads if reachable else None
        backend = Backend("proxy", None, links, None, self, workloads=workloads, workloads_unavailable="no root")
        self.watcher = MemberWatcher(self.workloads, jobs, {"leader": probe}, self, "r") if probe else None
        self.engine = Engine(backend, self, Random(seed), "r", self.watcher if reachable else None)

    async def known_roles(self, refresh_leader):
        return Roles("n1", ("n1",), AGENTS)

    async def _matrix(self):
        return LinkMatrix((agent, "n1") for agent in AGENTS)

    async def _impair(self, fault, pairs, effect):
        self.control += pairs

    def emit(self, event, /, **fields):
        validate(event, fields)
        self.events.append((event, fields))

    def traced(self, kind):
        return [fields for event, fields in self.events if event == kind]

    async def apply(self, fault, hold_s=0, **fields):
        """Inject and heal a fault, and return its links or allocations."""
        try:
            await self.engine.inject(ScheduledFault("f", step(fault, **fields), 0, 1))
            await asyncio.sleep(hold_s)
        finally:
            assert await self.engine.heal_all() == []
        assert not self.workloads.faults
        return self.workloads.injected[-1] if self.workloads.injected else set()


def step(fault, **fields):
    return msgspec.convert({"t": "0s", "fault": fault, **fields}, Step)


def both(left, right):
    return {pair for a in left for b in right for pair in ((a, b), (b, a))}


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(members, "MATCH_TIMEOUT_S", 0.2)
    monkeypatch.setattr(members, "RETRY_S", 0.001)


@pytest.mark.parametrize(
    ("fault", "fields", "expected"),
    [
        ("partition", {"groups": ["job:etcd/leader", "rest"]}, both([E1], [E0, E2, WEB])),
        ("partition", {"groups": ["job:etcd@a3", "job:shop:web"]}, both([E2], [WEB])),
        ("partition", {"groups": ["job:etcd/1+agent:a1", "rest"]}, both([E1, "a1"], [E2])),
        ("partition", {"groups": ["agent:a1", "agent:a2+agent:a3"]}, both(["a1"], ["a2", "a3"])),
        ("one-way-partition", {"groups": ["job:etcd/0", "job:etcd/1"]}, {(E0, E1)}),
        ("bridge", {"groups": ["job:etcd/0", "rest"], "bridge": "job:etcd/1"}, both([E0], [E2, WEB])),
        ("ring", {"target": "job:etcd+job:shop:web"}, both([E0], [E2]) | both([E1], [WEB])),
        ("cut", {"from": "rest", "to": "job:etcd"}, {(WEB, id) for id in ETCD}),
        ("isolate", {"target": "job:etcd/0"}, both([E0], AGENTS)),
        ("isolate", {"target": "agent:a1", "traffic": "workloads"}, both(["a1"], ["a2", "a3"])),
        ("drop-inbound", {"target": "job:etcd/0"}, {(agent, E0) for agent in AGENTS}),
        ("drop-outbound", {"target": "job:etcd/0"}, {(E0, agent) for agent in AGENTS}),
        ("loss", {"from": "job:etcd/0", "to": "job:etcd", "loss": "5%"}, {(E0, E1), (E0, E2)}),
        ("delay", {"target": "job:etcd/0", "latency": "1s"}, both([E0], AGENTS)),
        ("kill", {"target": "job:etcd/leader"}, {E1}),
        ("pause", {"target": "job:etcd"}, set(ETCD)),
    ],
)
async def test_fault_affects_the_selected_workloads_and_no_control_link(fault, fields, expected):
    harness = Harness()
    assert await harness.apply(fault, **fields) == expected
    assert harness.control == harness.engine.unproven == harness.engine.notes == []
    assert [event["id"] for event in harness.traced("fault")] == [event["id"] for event in harness.traced("heal")]
    assert sum(sum(event["touched"].values()) for event in harness.traced("heal")) == 5 * len(expected)


async def test_rest_stays_within_the_system_under_test():
    assert await Harness(jobs=["etcd"]).apply("partition", groups=["job:etcd/0", "rest"]) == both([E0], [E1, E2])


async def test_engine_without_a_watcher_resolves_jobs_but_no_roles():
    assert await Harness(probe=None).apply("kill", target="job:etcd/2") == {E2}
    with pytest.raises(SelectorUnresolved, match="no probe detects the role 'leader'"):
        await Harness(probe=None).engine.check([ScheduledFault("f", step("kill", target="job:etcd/leader"), 0, 1)])


async def test_seed_chooses_an_allocation_that_the_fault_does_not_name():
    async def chosen(seed):
        [(source, _)] = await Harness(seed=seed).apply("one-way-partition", groups=["job:etcd/any", "job:etcd/leader"])
        return source

    choices = [await chosen(seed) for seed in range(12)]
    assert set(choices) == {E0, E2}
    assert choices == [await chosen(seed) for seed in range(12)]
    assert len(await Harness().apply("kill", target="job:etcd/minority")) == 1
    with pytest.raises(SelectorUnresolved, match="too few"):
        await Harness().apply("kill", target="job:shop:web/minority")


async def test_exited_allocations_are_no_candidates_and_do_not_enlarge_a_minority():
    for seed in range(12):
        for selector in ("job:etcd/any", "job:etcd/minority"):
            harness = Harness(seed=seed)
            harness.workloads.listed += [Allocation(f"default/etcd.{n}", "a1", 1, "", "exited") for n in (3, 4)]
            [chosen] = await harness.apply("kill", target=selector)
            assert chosen in ETCD


async def test_agent_without_an_endpoint_matters_only_to_faults_that_could_concern_it():
    for groups, problems in ((["agent:a1", "agent:a2"], 0), (["agent:a1", "agent:a2+agent:a3"], 1)):
        harness = Harness()
        harness.workloads.without_endpoint = ("a3",)
        await harness.apply("partition", groups=groups)
        assert (len(harness.engine.unproven), harness.engine.notes) == (problems, [])


async def test_fault_on_an_agent_includes_its_workloads_unless_limited_to_control_links():
    harness = Harness()
    assert await harness.apply("isolate", target="agent:a1") == both(["a1"], ["a2", "a3"])
    traced = harness.traced("fault")[0]
    assert set(map(tuple, traced["links"])) == both(["a1"], ["n1"])
    assert set(map(tuple, traced["workload_links"])) == both(["a1"], ["a2", "a3"])
    # Otherwise an agent whose lease expires would trace the heal of control links that are still cut.
    assert not harness.traced("fault")[0]["id"].startswith(f"{harness.workloads.last_id}:")
    harness = Harness()
    assert await harness.apply("isolate", target="agent:a1", traffic="control") == set()
    assert set(harness.control) == both(["a1"], ["n1"])


@pytest.mark.parametrize(
    ("fault", "target", "jobs", "outcome", "problem", "note"),
    [
        ("isolate", "job:etcd/0", (), {"packets": 0}, "touched nothing: no packet", ""),
        ("kill", "job:etcd/0", (), {"packets": 0}, "touched nothing: no process", ""),
        ("isolate", "job:etcd/0", (), {"lapsed": ("a2",)}, "not in place throughout for the workloads of a2", ""),
        ("isolate", "agent:a1", (), {"packets": 0}, "", ""),
        ("isolate", "replica:n1", ("etcd",), {}, "", "acts on Skerry's own replicas"),
        ("isolate", "agent:a1", ("etcd",), {"packets": 0}, "touched nothing of the system", ""),
        ("isolate", "agent:a1", (), {"packets": 0, "lapsed": ("a1",)}, "", "not in place"),
        ("isolate", "agent:a1", (), {"lapsed": ("a1",)}, "not in place", ""),
        ("isolate", "agent:a1", ("etcd",), {"packets": 0, "lapsed": ("a1",)}, "not in place", ""),
        ("isolate", "agent:a1", (), {"error": ChaosError("a1 is down")}, "", "a1 is down"),
        ("isolate", "agent:a1", ("etcd",), {"error": ChaosError("a1 is down")}, "a1 is down", ""),
        ("isolate", "job:etcd/0", (), {"without_endpoint": ("a3",)}, "incomplete: workloads on a3", ""),
        ("isolate", "job:etcd/0", ("etcd",), {"without_endpoint": ("a3",)}, "", "workloads on a3 were not"),
        ("isolate", "agent:a3", (), {"without_endpoint": ("a3",)}, "", "workloads on a3 were not"),
        ("pause", "job:etcd", (), {"without_endpoint": ("a3",)}, "", "workloads on a3 were not"),
    ],
)
async def test_fault_that_touched_nothing_or_lapsed_is_unproven(fault, target, jobs, outcome, problem, note):
    harness = Harness(jobs=jobs)
    vars(harness.workloads).update(outcome)
    await harness.apply(fault, target=target)
    for expected, reported in ((problem, harness.engine.unproven), (note, harness.engine.notes)):
        assert [expected in text for text in reported] == [True] * bool(expected)


@pytest.mark.parametrize(
    ("fault", "fields", "jobs", "has_note"),
    [
        ("drop-inbound", {"target": "replicas"}, ("etcd",), True),
        ("drop-inbound", {"target": "replicas"}, (), False),
        ("drop-inbound", {"target": "replicas", "traffic": "control"}, ("etcd",), False),
        ("delay", {"from": "replicas", "to": "agent:*", "latency": "200ms"}, ("etcd",), False),
        ("isolate", {"target": "agent:a1", "traffic": "control"}, ("etcd",), False),
    ],
)
async def test_only_a_selector_that_could_mean_the_system_gets_a_note(fault, fields, jobs, has_note):
    harness = Harness(jobs=jobs)
    await harness.apply(fault, **fields)
    assert ["`job:NAME`" in note for note in harness.engine.notes] == [True] * has_note


@pytest.mark.parametrize(("on_control_links", "between_workloads", "idle"), [(0, 0, 1), (9, 0, 0), (0, 9, 0)])
async def test_cut_of_a_node_must_meet_some_traffic(on_control_links, between_workloads, idle):
    harness = Harness()
    harness.workloads.packets = between_workloads
    await harness.apply("isolate", target="agent:a1")
    for dropped_bytes, expected in ((on_control_links, idle), (None, 0)):
        heal = harness.traced("heal")[0] | {"traffic": [{"link": ["a1", "n1"], "dropped_bytes": dropped_bytes}]}
        records = [(1, 0, 1, 1, "fault", harness.traced("fault")[0]), (2, 0, 2, 2, "heal", heal)]
        trace = trace_of({("client", "x"): records})
        for replicas, counts in ((("n1",), [expected, 0]), (("n1", "n2"), [0, expected])):
            trace.voters = replicas  # an agent that can use n2 need not send anything to n1
            assert list(map(len, idle_cuts(trace, [proof.cut for proof in harness.engine.proofs.values()]))) == counts


async def test_cut_of_several_nodes_is_not_proven_for_one_without_traffic():
    harness = Harness()
    await harness.apply("isolate", target="agent:a1+agent:a2", traffic="control")
    traffic = [{"link": ["a1", "n1"], "dropped_bytes": 9}, {"link": ["a2", "n1"], "dropped_bytes": 0}]
    (fault,), (heal,) = harness.traced("fault"), harness.traced("heal")
    trace = trace_of(
        {("client", "x"): [(1, 0, 1, 1, "fault", fault), (2, 0, 2, 2, "heal", heal | {"traffic": traffic})]}
    )
    problems, (note,) = idle_cuts(trace, [proof.cut for proof in harness.engine.proofs.values()])
    assert not problems
    assert "not proven for a2:" in note


async def test_flap_is_proven_by_any_of_its_cuts():
    harness = Harness()
    flapping = asyncio.create_task(harness.apply("flap", 0.3, groups=["job:etcd/0", "job:etcd/1"], period="50ms"))
    while not harness.traced("heal"):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    harness.workloads.packets = 0
    await flapping
    assert [sum(event["touched"].values()) for event in harness.traced("heal")][:2] == [10, 0]
    assert harness.engine.unproven == []


async def test_unreachable_workloads_are_an_error_or_for_a_fault_on_nodes_a_note():
    with pytest.raises(FaultUnsupported, match="job:etcd/0: no root"):
        await Harness(reachable=False).apply("isolate", target="job:etcd/0")
    harness = Harness(reachable=False)
    await harness.apply("isolate", target="agent:a1")
    assert harness.engine.notes == ["traffic between workloads was not affected: no root"]
    assert "workload_links" not in harness.traced("fault")[0]


async def test_host_network_is_an_error_or_for_a_fault_on_nodes_a_note():
    harness = Harness()
    harness.workloads.listed[0] = replace(harness.workloads.listed[0], address="")
    with pytest.raises(SelectorUnresolved, match="uses the host's network"):
        await harness.apply("isolate", target="job:etcd/0")
    assert await harness.apply("kill", target="job:etcd/0") == {E0}
    await harness.apply("isolate", target="agent:a1")
    assert harness.engine.notes == [f"workloads on the host's network were not affected: {E0}"]


async def test_roles_are_probed_afresh_and_a_fault_waits_for_an_election():
    harness = Harness(jobs=["etcd"])
    await harness.watcher.refresh()
    assert [member.id for member in harness.watcher.select("job:etcd/leader", Random(0))] == [E1]
    harness.workloads.leader = None
    asyncio.get_running_loop().call_later(0.02, setattr, harness.workloads, "leader", E2)
    assert await harness.apply("kill", target="job:etcd/leader") == {E2}
    changes = [(event["allocation"], event["roles"]) for event in harness.traced("member")]
    assert changes == [(E0, []), (E1, ["leader"]), (E2, []), (E1, []), (E2, ["leader"])]
    assert [event["allocation"] for event in harness.traced("member") if event.get("gained") == ["leader"]] == [E2]


@pytest.mark.parametrize(
    ("probe", "target", "words"),
    [
        ("typo", "job:etcd/leader", "exited with 127 .*typo: not found"),
        ("hang", "job:etcd/leader", "probe failed: timeout"),
        ("is-leader", "job:etdc", "no node runs the job default/etdc"),
        ("is-leader", "job:etcd/7", "etcd.0 is running on a1"),
    ],
)
async def test_selector_without_a_match_says_why(probe, target, words):
    with pytest.raises(SelectorUnresolved, match=f"matched no allocation.*{words}"):
        await Harness(probe=probe).apply("kill", target=target)


async def test_slow_probe_does_not_overwrite_a_newer_answer():
    harness = Harness(jobs=["etcd"])
    gate = harness.workloads.gate = asyncio.Event()
    slow = asyncio.create_task(harness.watcher.refresh())
    await asyncio.sleep(0.01)
    harness.workloads.gate, harness.workloads.leader = None, E0
    await harness.watcher.refresh(restart=True)
    gate.set()
    await slow
    assert [member.id for member in harness.watcher.select("job:etcd/leader", Random(0))] == [E0]


async def test_restarted_allocation_has_no_role_until_it_is_probed():
    harness = Harness(jobs=["etcd"])
    await harness.watcher.refresh()
    harness.workloads.listed[1] = replace(harness.workloads.listed[1], attempt=2)
    await harness.watcher.refresh(probe=False)
    assert [member.roles for member in harness.watcher.members] == [(), (), ()]


async def test_probes_have_bounded_concurrency():
    harness = Harness(jobs=["big"])
    harness.workloads.listed = [Allocation(f"default/big.{n}", "a1", 1, "10.0.0.1", "running") for n in range(50)]
    await harness.watcher.refresh()
    assert harness.workloads.probing_max == members.PROBES_CONCURRENT_MAX


@pytest.mark.parametrize(
    ("fault", "fields", "words"),
    [
        ("kill", {"target": "job:"}, "not a valid selector"),
        ("kill", {"target": "job:etcd/0/1"}, "not a valid selector"),
        ("kill", {"target": "job:etcd/0+agent:a1"}, "both allocations and agent:a1"),
        ("partition", {"groups": ["leader", "job:etcd"]}, "both allocations and leader"),
        ("power-agent", {"target": "job:etcd"}, "cannot act on allocations"),
        ("isolate", {"target": "job:etcd", "traffic": "control"}, "selects no control link"),
        ("isolate", {"target": "agent:a1", "traffic": "all"}, "neither control nor workloads"),
    ],
)
def test_invalid_fault_on_allocations_is_rejected(fault, fields, words):
    with pytest.raises(ScenarioInvalid, match=words):
        check_fault(step(fault, **fields), "here")


def test_backend_support_depends_on_the_selectors():
    check_steps_supported([step("loss", target="job:etcd", loss="1%")], "proxy")
    check_steps_supported([step("delay", to="agent:1", latency="1s", **{"from": "agent:2"})], "netns")
    with pytest.raises(FaultUnsupported, match="proxy backend does not support loss"):
        check_steps_supported([step("loss", target="agent:1", loss="1%")], "proxy")
    with pytest.raises(FaultUnsupported, match="sim backend cannot apply kill to the workloads of job:etcd"):
        check_steps_supported([step("kill", target="job:etcd")], "sim")

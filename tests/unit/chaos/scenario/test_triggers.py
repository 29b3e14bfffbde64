"""The rules for steps with triggers, following trace files, and the rule of ``keep_majority``."""

from __future__ import annotations

import json

import pytest

from chaos.errors import ScenarioInvalid
from chaos.faults.majority import keeps_majority
from chaos.faults.registry import FAULTS
from chaos.faults.resolution import ResolvedFault
from chaos.faults.selectors import Member
from chaos.scenario.schema import fault_schedule, parse_scenario
from chaos.trace.reader import TraceTail

KILL = 't = "1s", fault = "kill"'
REPLICAS = ("n1", "n2", "n3", "n4", "n5")


def parse(*steps: str, top: str = ""):
    return parse_scenario(f'name = "t"\nduration = "10s"\n{top}\nat = [{{{"}, {".join(steps)}}}]', "t.toml")


@pytest.mark.parametrize(("within", "wait_s"), [("", 7), (', within = "3s"', 3), (', within = "7s"', 7)])
def test_trigger_waits_only_as_long_as_its_fault_still_fits(within, wait_s):
    (fault,) = fault_schedule(parse(f'{KILL}, target = "trigger", on = "vote", for = "2s"{within}'))
    assert fault.wait_s == wait_s


@pytest.mark.parametrize(
    ("steps", "words"),
    [
        ([f'{KILL}, target = "leader", on = "tuesday", for = "1s"'], "no trigger 'tuesday'"),
        ([f'{KILL}, target = "leader", on = "vote"'], "needs a duration"),
        ([f'{KILL}, target = "leader", on = "vote", for = "9s"'], "no time to wait"),
        ([f'{KILL}, target = "leader", on = "vote", for = "2s", within = "8s"'], "no time to wait"),
        ([f'{KILL}, target = "leader+trigger", for = "1s"'], "need `on`"),
        ([f'{KILL}, target = "leader", within = "1s", for = "1s"'], "need `on`"),
        ([f'{KILL}, target = "trigger", on = "role-change", for = "1s"'], "needs roles"),
        ([f'{KILL}, target = "leader", on = "vote", for = "1s"', 't = "5s", heal = "*"'], "may not have started"),
        ([f'{KILL}, target = "leader"', 't = "5s", heal = "f1", on = "vote"'], "heal step cannot have a trigger"),
    ],
)
def test_invalid_trigger_is_rejected(steps, words):
    with pytest.raises(ScenarioInvalid, match=words):
        parse(*steps)


def test_keep_majority_rejects_a_fault_that_chooses_its_own_replicas():
    with pytest.raises(ScenarioInvalid, match="keep_majority cannot tell"):
        parse('t = "1s", fault = "kill-successor", for = "1s"', top="keep_majority = true")


def test_tail_reads_only_new_complete_events_of_its_kind(tmp_path):
    def line(number: int, kind: str = "role") -> str:
        common = {"i": number, "t": 0, "n": "n1", "inc": "a", "lc": 0, "hlc": number}
        return json.dumps(common | {"k": kind, "role": "leader"}) + "\n"

    with (tmp_path / "n1-a.jsonl").open("w") as file:
        print(line(1), line(2)[:9], sep="", end="", file=file, flush=True)
        tail = TraceTail(tmp_path, "role")
        print(line(2)[9:], line(3, "meta"), line(4), line(6)[:30], sep="", end="", file=file, flush=True)
        (tmp_path / "n1-a.1.jsonl").write_text(line(5))
        assert [event.i for event in tail.read()] == [4, 5]
        print(line(6)[30:], end="", file=file, flush=True)
        assert [event.i for event in tail.read()] == [6]


def cut(*pairs: str, workloads: bool = False) -> ResolvedFault:
    links = {"workload_links" if workloads else "links": tuple(tuple(pair.split()) for pair in pairs)}
    return ResolvedFault("f", FAULTS["cut"], "", [()], **links)


def kill(*nodes: str) -> ResolvedFault:
    return ResolvedFault("f", FAULTS["kill"], "", [nodes])


@pytest.mark.parametrize(
    ("faults", "is_kept"),
    [
        ([kill("n1", "n2")], True),
        ([kill("n1", "n2"), kill("n3")], False),
        ([kill("n1", "n2"), cut("n3 n4")], True),
        ([kill("n1", "n2"), cut("n3 n4", "n5 n4")], False),
        ([kill("default/db.0"), kill("default/proxy.0")], True),
        ([kill("default/db.0"), cut("default/db.1 a2", workloads=True)], False),
        ([cut("a0 a1", "a0 a2", workloads=True)], True),
    ],
)
def test_majority_is_kept_if_one_member_of_each_group_reaches_it(faults, is_kept):
    members = [Member(f"default/db.{index}", f"a{index}", 1, "10.0.0.1", "running") for index in range(3)]
    members.append(Member("default/proxy.0", "a0", 1, "10.0.0.2", "running"))
    assert keeps_majority(faults, REPLICAS, members) is is_kept


@pytest.mark.parametrize(
    ("jobs", "killed", "is_kept"),
    [
        ("etcd1 etcd2 etcd3 pg1 pg2 pg3 proxy", "etcd1 pg2 proxy", True),
        ("etcd1 etcd2 etcd3 pg1 pg2 pg3 proxy", "etcd1 etcd3", False),
        ("nats nats-1 nats-2 web proxy", "nats nats-2", False),
        ("node-a node-b node-c web proxy", "node-a node-b", False),
        ("primary secondary arbiter", "primary", True),
        ("primary secondary arbiter", "primary arbiter", False),
        ("primary secondary arbiter web proxy", "primary arbiter", False),
        ("shard1-a shard1-b shard1-c shard2-a shard2-b shard2-c", "shard1-a shard1-b", False),
        ("shard1-a shard1-b shard1-c shard2-a shard2-b shard2-c", "shard1-a shard2-b", True),
    ],
)
def test_majority_is_kept_among_members_with_one_job_each(jobs, killed, is_kept):
    members = [Member(f"default/{job}.0", "a1", 1, "10.0.0.1", "running") for job in jobs.split()]
    faults = [kill(f"default/{job}.0") for job in killed.split()]
    assert keeps_majority(faults, REPLICAS, members) is is_kept

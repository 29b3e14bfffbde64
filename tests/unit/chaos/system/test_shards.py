"""Systems in which only some keys work badly, before or after the faults."""

from __future__ import annotations

import asyncio
import json
from collections import Counter, defaultdict

import pytest

from tests.support.fakes.system import ACKED, KILL, LOG, REFUSED, SET, Broker, Cluster, Program, claim_of

REGISTER = 'model = "register"\nread = "read"\nwrite = "write"\noperations_per_key = 500'
TRANSACTIONS = 'model = "list-append"\nprogram = "client"\nisolation = "serializable"\noperations_per_key = 500'
DEGRADED_OR_THROTTLED = pytest.mark.parametrize("is_new", [True, False], ids=["degraded", "always-throttled"])


class Lists(Cluster):
    def __init__(self):
        super().__init__()
        self.lists = defaultdict(list)

    def perform(self, operation, env):
        self.entries = self.lists[env.get("KEY")]
        return super().perform(operation, env)


def bad_shard(cluster, is_new):
    """Return a predicate that refuses three of four requests for each key of one shard in eight."""
    turns = Counter()

    def refuses(key):
        if int(key[1:]) % 8 != 3 or (is_new and not cluster.is_healed):
            return False
        turns[key] += 1
        return turns[key] % 4 != 1

    return refuses


def assert_only_a_new_problem_fails(result, is_new):
    assert result.verdict == ("fail" if is_new else "pass"), result.reasons
    assert ("on k3 often fails" in claim_of(result, "recovered").summary) == is_new


@pytest.mark.slow
@DEGRADED_OR_THROTTLED
@pytest.mark.parametrize("function", ["write", "read", "all", "poll", "pop", "cas", "ack"])
def test_each_operation_must_recover_on_each_shard(run, function, is_new):
    tables = {"all": SET, "poll": LOG, "pop": ACKED, "ack": ACKED, "cas": f'{REGISTER}\ncas = "cas"'}
    table = tables.get(function, REGISTER)
    cluster = Broker() if table == ACKED else Lists()
    perform, refuses = cluster.perform, bad_shard(cluster, is_new)
    cluster.perform = lambda called, env: (
        REFUSED if called == function and refuses(env["KEY"]) else perform(called, env)
    )
    result = run(cluster, table, KILL.replace("100ms", "400ms"), duration="600ms")
    if function == "ack" and not is_new:  # the drain cannot wait for so many redeliveries
        assert (result.verdict, claim_of(result, "recovered").status) == ("unknown", "held")
    else:
        assert_only_a_new_problem_fails(result, is_new)


@pytest.mark.slow
@DEGRADED_OR_THROTTLED
def test_transactions_must_recover_on_each_shard(run, monkeypatch, is_new):
    cluster = Lists()
    refuses = bad_shard(cluster, is_new)

    async def readline(program):
        await asyncio.sleep(0.001)
        steps = program.op["value"]
        if any(function == "append" and refuses(key) for function, key, _ in steps):
            return json.dumps(program.op | {"type": "fail"}).encode()
        for step in steps:
            if step[0] == "append":
                cluster.lists[step[1]].append(step[2])
            else:
                step[2] = list(cluster.lists[step[1]])
        return json.dumps(program.op | {"type": "ok"}).encode()

    monkeypatch.setattr(Program, "readline", readline)
    assert_only_a_new_problem_fails(run(cluster, TRANSACTIONS, KILL), is_new)


def test_probe_does_not_overwrite_the_evidence_of_a_lost_register(run):
    cluster = Cluster()
    cluster.on_heal = lambda: cluster.registers.pop("k3", None)
    assert run(cluster, REGISTER, KILL).failed == ("linearizable",)


@pytest.mark.parametrize(
    ("setup", "keys", "verdict"),
    [
        ("create k0", "", "pass"),
        ("sh /scripts/topics.sh", "", "pass"),
        ("create k0", "keys = 8", "fail"),
        ("create k0; for i in 1 2 3; do create k$i; done", "", "fail"),
        ("format disk0", "", "fail"),
    ],
)
def test_scenario_that_creates_only_k0_is_tested_on_that_key(run, tmp_path, setup, keys, verdict):
    (tmp_path / "topics.sh").write_text("create --replicas 3 k0")
    cluster = Lists()
    cluster.on_heal = cluster.lists["k3"].clear  # it was created on demand, with one replica
    scripts = ', scripts = ["topics.sh"]' if "scripts" in setup else ""
    cluster.removals = cluster.writes if scripts else cluster.removals
    result = run(cluster, f"{SET}\n{keys}", KILL, system=f', setup = "{setup}"{scripts}')
    assert result.verdict == verdict, result.reasons
    assert ("names only k0" in claim_of(result, "exercised").evidence[-1]) == (verdict == "pass")


@pytest.mark.parametrize(
    ("field", "verdict"),
    [
        ("args: [--topic, k0]", "pass"),
        ("env: {CREATE_TOPICS: 'k0:1:3'}", "pass"),
        ("env: {CREATE_TOPICS: 'k0:1:3,k3:1:3'}", "fail"),
        ("args: [+k0/" + "YmFy" * 10 + "]", "fail"),
        ("# the first key is k0", "fail"),
    ],
)
def test_job_file_that_creates_only_k0_is_tested_on_that_key(run, tmp_path, field, verdict):
    (tmp_path / "db.yaml").write_text(f"name: db\nreplicas: 2\ncommand: [db]\n{field}")
    cluster = Lists()
    cluster.on_heal = cluster.lists["k3"].clear
    assert run(cluster, SET, KILL).verdict == verdict

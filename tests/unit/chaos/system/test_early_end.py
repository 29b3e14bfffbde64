"""A proven violation ends a run at once, and the verdict is the one that the whole run would have had."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from agents.faults.assertions.records import AssertionReport, Record
from chaos.backends.protocols import Completed
from chaos.report.pages.report import run_headlines
from chaos.scenario.judging import early_end
from chaos.scenario.judging.check_command import apply_check
from chaos.trace.reader import read_trace
from chaos.verdict.stalls import now_s
from tests.support.fakes.system import (
    EMPTY,
    IDS,
    KILL,
    REFUSED,
    REGISTER,
    SET,
    AdminCluster,
    ClusterWithDisks,
    claim_of,
    command_step,
    log_lines,
    once,
)

WHY = "the run ended early, at a violation of no-crash"
LATE_KILL = KILL.replace("100ms", "5s")
WORKER_DIED = "exited: db (exit status 2; not expected)"


class System(ClusterWithDisks, AdminCluster):
    """Does each of the `events`, which are (seconds, function of the cluster)."""

    records = ()

    def __init__(self, *events, hook=lambda allocation, operation: None):
        super().__init__(hook)

        def schedule():
            for at_s, event in events:
                asyncio.get_running_loop().call_later(at_s, event, self)

        self.on_start = schedule
        self.targets, self.only_logger = (), "db.0"

    async def heal(self, fault):
        return await (ClusterWithDisks if self.targets else AdminCluster).heal(self, fault)

    async def read_assertions(self, node, namespace, reader, known):
        return AssertionReport(records=self.records[known:])


def exits(**status):
    return lambda cluster: cluster.trace_exit(**status)


def logs(text, **fields):
    return partial(log_lines, logged=text, **fields)


def violates(cluster):
    cluster.records = (Record("always", "sum", "violated", allocation=IDS[0], at=1000 + now_s()),)


def injects_foreign_fault(cluster):
    cluster.tracer.emit("note", text="", fault="i1-f1", namespace="c1")


crashes = exits(reason="signaled", signal=11)


def test_crash_ends_the_load_heals_and_leaves_the_other_claims_undecided(run, tmp_path):
    expect = '[expect]\nsometimes = ["leader-changed"]\nbudget = {client_availability_pct = 100}\n'
    result = run(System((1, crashes)), SET, KILL.replace("150ms", "50s") + expect, duration="60s")
    assert (result.verdict, result.failed, result.interrupted) == ("fail", ("no-crash",), False)
    assert result.ended_s - result.started_s < 4
    assert len(read_trace(tmp_path / "trace").kind("heal")) == 1
    undecided = {claim.name for claim in result.claims if claim.status == "undecided" and claim.summary.endswith(WHY)}
    assert undecided == {claim.name for claim in result.claims} - {"no-crash", "harness", "skerry-invariants"}
    assert {"no-lost-elements", "recovered", "converged", "exercised", "client_availability_pct"} < undecided
    assert "interrupted" not in str(result.claims)

    checked = asyncio.run(apply_check(result, "touch ran; false", tmp_path, tmp_path))
    assert (checked.failed, checked.interrupted, claim_of(checked, "check").summary) == (("no-crash",), False, WHY)
    assert not (tmp_path / "ran").exists()


def stale_read():
    return System(hook=once("read", Completed(0, b"99999", b""), after=100))


def crash_loop():
    cluster = System((1, crashes))
    cluster.hook = lambda _, operation: REFUSED if cluster.is_healed else None
    return cluster


@pytest.mark.parametrize(
    ("make", "table", "rest", "duration", "ended_by", "verdict"),
    [
        pytest.param(stale_read, REGISTER, KILL, "4s", "linearizable", "fail", id="history"),
        pytest.param(crash_loop, SET, KILL, "400ms", "no-crash", "fail", id="during the recovery"),
        pytest.param(lambda: System((1, violates)), "", LATE_KILL, "9s", "always: sum", "fail", id="assertion"),
        pytest.param(lambda: System((1, logs(WORKER_DIED))), "", "", "20s", "no-crash", "fail", id="logged crash"),
        pytest.param(
            lambda: System((1, crashes)),
            "",
            command_step("do 8 0", timeout="9s"),
            "9s",
            "no-crash",
            "fail",
            id="in a step",
        ),
        pytest.param(lambda: System(hook=once("append", EMPTY, 50)), SET, KILL, "2s", "", "fail", id="lost write"),
        pytest.param(lambda: System((1, crashes)), "", '[expect]\nwaive = ["no-crash"]', "9s", "", "pass", id="waived"),
        pytest.param(
            lambda: System((1, violates)),
            "",
            '[expect]\nwaive = ["always: *"]',
            "9s",
            "",
            "pass",
            id="waived by a glob",
        ),
        pytest.param(
            lambda: System((1, violates)),
            "",
            command_step("do 5 1", timeout="9s"),
            "9s",
            "",
            "unknown",
            id="step fails",
        ),
        pytest.param(
            lambda: System((1, violates)),
            "",
            command_step("do 0 1", t="5s"),
            "9s",
            "",
            "unknown",
            id="later step fails",
        ),
        pytest.param(
            lambda: System((1, violates)),
            "",
            command_step("do 5 0", timeout="9s"),
            "20s",
            "always: sum",
            "fail",
            id="an aborted step would excuse it",
        ),
        pytest.param(
            lambda: System((0.5, injects_foreign_fault), (1, crashes)), "", "", "9s", "", "unknown", id="foreign fault"
        ),
        pytest.param(
            lambda: System((0.5, exits(reason="evicted")), (1, violates)), "", "", "9s", "", "unknown", id="eviction"
        ),
        pytest.param(lambda: System((1, logs("panic: nil map"))), "", "", "20s", "", "unknown", id="doubtful crash"),
        pytest.param(
            lambda: System((1, logs(WORKER_DIED)), (8, exits(reason="killed", code=1))),
            "",
            "",
            "20s",
            "",
            "pass",
            id="a later exit explains the line",
        ),
        pytest.param(
            lambda: System((1, exits(reason="exited", code=1)), (1.2, logs("No space left on device"))),
            "",
            LATE_KILL.replace("kill", "power"),
            "9s",
            "",
            "unknown",
            id="small disk before its fault",
        ),
        pytest.param(
            lambda: System((1, violates), (6, logs("No space left on device")), (6, exits(reason="exited", code=1))),
            "",
            KILL.replace("kill", "power"),
            "9s",
            "",
            "unknown",
            id="a member refuses its disk later",
        ),
    ],
)
def test_verdict_is_that_of_the_whole_run(run, without_early_end, make, table, rest, duration, ended_by, verdict):
    early = run(make(), table, rest, duration=duration)
    assert (early.verdict, early.ended_by) == (verdict, ended_by), early.reasons
    without_early_end()
    whole = run(make(), table, rest, duration=duration)
    assert (whole.verdict, whole.ended_by) == (verdict, "")
    assert set(early.failed) <= set(whole.failed)


def test_story_tells_the_early_end_and_not_that_the_system_never_recovered(run, tmp_path):
    cluster = System(
        (3, crashes), hook=lambda _, operation: REFUSED if cluster.is_healed and operation != "ready" else None
    )
    result = run(cluster, SET, KILL)
    lines = {line.label: line.text for line in run_headlines(read_trace(tmp_path / "trace"), result, ())}
    assert lines["Run"].endswith(f" s, {WHY}.")
    assert "Never" not in lines["Clients"]
    assert not claim_of(result, "exercised").warnings


def test_missed_probe_does_not_end_the_run_because_a_stall_may_excuse_it(run):
    result = run(System((1, exits(reason="unhealthy"))), "", duration="9s", stall=0.95)
    assert (result.verdict, result.ended_by) == ("unknown", "")


def test_exit_is_not_judged_while_its_log_is_behind(run):
    class Flooded(System):
        def read(self, path):
            document = super().read(path)
            return document | {"current": now_s() > 8} if path.startswith("/v1/logs/") else document

    result = run(Flooded((1, crashes)), "", duration="60s")
    assert 7 < result.ended_s - result.started_s < 12


def test_claim_that_ended_the_run_is_the_first_failure(run):
    result = run(System((0.5, crashes), (1.2, violates)), "", duration="60s")
    assert result.failed == ("no-crash", "always: sum")


def test_crash_after_a_power_cut_names_the_damaged_files(run):
    cluster = System((1, crashes))
    cluster.proof = replace(cluster.proof, damaged={"/data/log": "became empty"})
    result = run(cluster, "", KILL.replace("kill", "power"), duration="60s")
    assert result.reasons[0].endswith("in the power cut, /data/log of db.1 became empty")


def test_costly_evidence_is_judged_less_often(run, monkeypatch):
    cpu_s = []
    monkeypatch.setattr(early_end.time, "thread_time", lambda: sum(cpu_s))
    monkeypatch.setattr(early_end, "judge_system", lambda *_, **__: cpu_s.append(0.5) or (None, []))
    run(System(), "", duration="100s")
    assert 0 < sum(cpu_s) <= 100 * early_end.CPU_SHARE_MAX

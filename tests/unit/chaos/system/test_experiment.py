"""Whole runs of a scenario with a system, against a fake cluster whose workloads are an in-memory store."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
from collections import defaultdict
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import msgspec
import pytest

from agents.faults.protocol import (
    ChildCrash,
    DiskProof,
    ExperimentReport,
    LeasedFault,
    MemberVolumes,
    NetworkFault,
    ProcessFault,
)
from agents.faults.table import FaultTable
from agents.prestart.hooks import Launch
from agents.sandboxer.events import ExitStatus, StopRequested
from agents.storage.volume_mounts import Volumes
from chaos.backends.protocols import (
    Completed,
    Evidence,
    NoResponse,
    NotSent,
    WorkloadFault,
)
from chaos.errors import ChaosError, FaultUnsupported
from chaos.faults.activity import Outcome
from chaos.history.check import MODELS, check_history
from chaos.history.client_operations import client_operations
from chaos.history.formats import read_history
from chaos.history.jepsen import KeyVerdict
from chaos.history.models.base import Model
from chaos.redaction import hiding
from chaos.report.pages.junit import write_run_junit
from chaos.report.pages.page import render
from chaos.scenario.judging import check_command
from chaos.scenario.load import LoadGenerator
from chaos.scenario.results import RunResult
from chaos.system import experiment, pool
from chaos.system.generators import GENERATORS
from chaos.system.generators.base import Ending, Generator
from chaos.trace.reader import read_trace
from chaos.verdict.claims import Claim, decide
from chaos.verdict.stalls import now_s
from cluster.faults.effects import LinkEffect
from cluster.runtime.exits import EvictionLimit
from cluster.trace_codes import NoteCode
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment
from scheduler.model.responses.jobs import JobList
from tests.support.fakes.responses import document_of
from tests.support.fakes.system import (
    ACKED,
    EMPTY,
    IDS,
    KILL,
    LOCK,
    LOG,
    QUEUE,
    REFUSED,
    REGISTER,
    SET,
    UNKNOWN,
    AdminCluster,
    Broker,
    Cluster,
    ClusterWithDisks,
    Program,
    Services,
    always,
    claim_of,
    command_step,
    log_lines,
    once,
)
from tests.support.sandboxer_driver import CALLER, Driver

PROGRAM = 'model = "register"\nprogram = "client"'


def test_instant_command_is_exercised_and_its_bounded_output_is_recorded(run, tmp_path):
    assert run(AdminCluster(), SET, command_step("compact 0 0")).verdict == "pass"
    (event,) = read_trace(tmp_path / "trace").kind("admin")
    assert (event.get("code"), len(event.text("output"))) == (0, 2000)
    nemesis = [op["value"] for op in history(tmp_path) if op["process"] == "nemesis"]
    assert "exited with 0" in nemesis[3]
    assert nemesis[3].endswith("? done")


@pytest.mark.parametrize(("command", "undo"), [("do 2 0", "undo 0 0"), ("do 0 0", "undo 2 0")])
def test_slow_command_or_undo_delays_no_other_step(run, tmp_path, command, undo):
    step = command_step(command, "job:db/0", undo=undo, for_="10ms")
    assert run(AdminCluster(), SET, step + KILL).verdict == "pass"
    first, kill = read_trace(tmp_path / "trace").kind("fault")
    assert kill.t - first.t == pytest.approx(0.05, abs=0.01)


@pytest.mark.parametrize(
    ("command", "undo", "verdict"),
    [
        ("do 0 0", "undo 0 0", "fail"),
        ("do 0 1", "undo 0 0", "unknown"),
        ("do 9 0", "undo 0 0", "unknown"),
        ("do 0 0", "undo 0 1", "unknown"),
        ("do 0 0", "undo 9 0", "unknown"),
    ],
)
def test_lost_data_counts_only_if_the_commands_succeeded(run, command, undo, verdict):
    cluster = AdminCluster(on_end=lambda _: cluster.entries.clear())
    assert run(cluster, SET, command_step(command, undo=undo, for_="100ms")).verdict == verdict
    assert cluster.started == ["do", "undo"]


@pytest.mark.parametrize(
    ("codes", "verdict"), [({1: 3}, "pass"), ({20: 0}, "pass"), ({20: 3}, "unknown"), ({0: 0, 20: 0}, "unknown")]
)
def test_exit_long_after_its_command_must_be_the_end_of_a_clean_shutdown(run, codes, verdict):
    def exit_later(_):
        for delay_s, code in codes.items():
            asyncio.get_running_loop().call_later(delay_s, partial(cluster.trace_exit, reason="exited", code=code))

    cluster = AdminCluster(on_end=exit_later)
    assert run(cluster, SET + '\nsettle = "25s"', command_step("do 0 0", exits="job:db/0")).verdict == verdict


@pytest.mark.parametrize(("codes", "verdict"), [((1, 1), "pass"), ((1, 2), "unknown")])
def test_removed_member_without_its_last_log_may_only_repeat_an_exit(run, monkeypatch, codes, verdict):
    def exit_twice(_):
        read_until_s = 1000 + now_s() + 1
        monkeypatch.setattr(experiment.LogCollector, "gaps", lambda _: {id: [(read_until_s, 1e9)] for id in IDS})
        for delay_s, code in zip((0, 2), codes, strict=True):
            asyncio.get_running_loop().call_later(delay_s, partial(cluster.trace_exit, reason="exited", code=code))

    cluster = AdminCluster(on_end=exit_twice)
    assert run(cluster, SET + '\nsettle = "3s"', command_step("do 0 0", removes="job:db/0")).verdict == verdict


def test_failed_command_cannot_be_waived(run):
    result = run(AdminCluster(), SET, command_step("do 0 3") + '[expect]\nwaive = ["exercised"]')
    assert result.verdict == "unknown"
    assert "exited with 3" in result.reasons[0]


def test_kill_may_interrupt_a_command_whose_undo_then_waits_beyond_its_timeout(run):
    cluster = AdminCluster()
    step = command_step("defrag 1 0", undo="undo 0 0", for_="100ms", timeout="1s")
    result = run(cluster, SET, step + KILL.replace("150ms", "2s"), duration="2200ms")
    assert (result.verdict, cluster.started) == ("pass", ["defrag", "undo"])
    assert "interrupted by the kill fault" in str(result.claims)


def test_interrupted_run_aborts_the_command_and_runs_its_undo(run):
    def interrupt(allocation, operation):
        if cluster.started and not cluster.task.cancelling():
            cluster.task.cancel()

    ended = []
    cluster = AdminCluster(interrupt, ended.append)
    with pytest.raises(asyncio.CancelledError):
        run(cluster, SET, command_step("do 2 0", undo="undo 1 0", for_="300ms"))
    assert ended == ["undo"]


@pytest.mark.parametrize(
    ("code", "fields", "signal", "verdict"),
    [
        (0, {}, 15, "fail"),
        (1, {}, 15, "fail"),
        (0, {"exits": "job:db/1"}, 15, "fail"),
        (0, {"exits": "job:db/0"}, 15, "pass"),
        (0, {"exits": "job:db/0"}, 11, "fail"),
        (0, {"removes": "job:db/0"}, 15, "pass"),
    ],
)
def test_exit_during_a_command_is_a_crash_unless_the_step_announces_it(run, code, fields, signal, verdict):
    cluster = AdminCluster(on_end=lambda _: cluster.trace_exit(reason="signaled", signal=signal))
    assert run(cluster, SET, command_step(f"do 0 {code}", **fields)).verdict == verdict


@pytest.mark.parametrize(
    ("fields", "verdict"),
    [({"removes": "job:db/0"}, "pass"), ({"exits": "job:db/0"}, "fail"), ({"removes": "job:db"}, "unknown")],
)
@pytest.mark.parametrize("table", [REGISTER, LOG])
@pytest.mark.slow_combinations
def test_only_a_removed_member_need_not_recover(run, table, fields, verdict):
    cluster = AdminCluster(lambda allocation, _: REFUSED if cluster.started and allocation == IDS[0] else None)
    assert run(cluster, table, command_step("remove 0 0", **fields)).verdict == verdict


def history(directory):
    return [json.loads(line) for line in (directory / "history.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("table", [REGISTER, SET, LOG, PROGRAM])
def test_correct_system_passes_although_an_allocation_is_killed(run, tmp_path, table):
    result = run(Cluster(), table, KILL + "[expect.budget]\nclient_recovery_ms = 5000")
    assert (result.verdict, result.history.ok) == ("pass", True), result.reasons
    assert result.metrics["client_availability_pct.db.1"] < result.metrics["client_availability_pct.db.0"]
    assert (tmp_path / "output" / "db.0.log").read_text() == "hello\n"
    times = [op["time"] for op in history(tmp_path)]
    assert times == sorted(times)


@pytest.mark.parametrize(
    ("table", "operation", "output", "reason"),
    [
        (REGISTER, "read", b"99999", "linearizable"),
        (SET, "append", b"", "no-lost-elements"),
        (LOG, "append", b"", "ordered-log"),
    ],
)
def test_wrong_result_fails(run, table, operation, output, reason):
    result = run(Cluster(once(operation, Completed(0, output, b""))), table)
    assert (result.verdict, result.reasons[0].partition(":")[0]) == ("fail", reason)
    assert result.history.operations


@pytest.mark.parametrize(("seed", "chosen"), [(1, IDS[0]), (2, IDS[1])])
def test_seed_chooses_the_sample_in_which_clients_run(run, tmp_path, seed, chosen):
    run(Cluster(), per="job:d*/any", seed=seed)
    assert {op["node"] for op in history(tmp_path)} == {chosen}


def test_poller_that_misses_the_first_entry_fails(run):
    cluster = Cluster()
    perform = cluster.perform
    cluster.perform = lambda operation, env: perform(operation, env | {"OFFSET": int(env.get("OFFSET", 0)) + 1})
    result = run(cluster, LOG)
    assert (result.verdict, "as the first entry" in result.reasons[0]) == ("fail", True)


def test_huge_result_does_not_make_the_trace_unreadable(run):
    huge = Completed(0, b"123456789012345678\n" * 60_000, b"")
    assert run(Cluster(once("all", huge)), SET).history.counts["unexpected"] == 1


def test_crash_of_a_program_is_not_excused_by_a_later_kill(run):
    cluster = Cluster()
    crash = once("write", b"", after=2)
    cluster.hook = lambda allocation, operation: crash(allocation, operation) if allocation == IDS[1] else None
    result = run(cluster, PROGRAM, KILL.replace('"100ms"', '"200ms"'))
    assert (result.verdict, "exited with 1: Traceback" in result.reasons[0]) == ("unknown", True)


def test_final_read_covers_keys_that_are_no_longer_used(run):
    cluster = Cluster()
    cluster.hook = lambda _, operation: cluster.registers.pop("k0", None) and None if operation == "ready" else None
    assert run(cluster).verdict == "fail"


@pytest.mark.parametrize(
    ("result", "outcome"),
    [
        (Completed(0, b"READONLY replica", b""), "fail"),
        (Completed(111, b"", b""), "fail"),
        (NotSent("paused"), "fail"),
        (Completed(1, b"", b"refused"), "info"),
        (NoResponse("disconnected"), "info"),
        ("hang", "info"),
    ],
)
def test_only_a_certain_failure_is_a_fail(run, tmp_path, result, outcome):
    assert run(Cluster(once("append", result)), SET).verdict == "pass"
    ops = history(tmp_path)
    (odd,) = [op for op in ops if op["type"] in ("fail", "info")]
    continues = any(op["process"] == odd["process"] for op in ops[ops.index(odd) + 1 :])
    assert (odd["type"], continues) == (outcome, outcome == "fail")


@pytest.mark.parametrize(
    ("table", "hook", "reason"),
    [
        (
            REGISTER,
            always("ready", Completed(7, b"", b"no quorum")),
            "ready command exited with 7 in c1/db.0: no quorum",
        ),
        (REGISTER, always("ready", "hang"), "was not ready within 5s of its deployment"),
        (REGISTER, once("read", Completed(0, b"\x1b[1mfoo", b"")), "printed no result of a read: ?[1mfoo"),
        (REGISTER, once("read", Completed(0, b"1 2", b"")), "printed no result"),
        (REGISTER, once("read", NoResponse("too much output")), "printed too much"),
        (REGISTER, once("write", Completed(127, b"", b"put: not found")), "put: not found"),
        (SET, always("append", "hang"), "no add succeeded"),
        (SET, always("all", Completed(1, b"", b"down")), "no read succeeded"),
        (LOG, always("poll", Completed(1, b"", b"down")), "no poll succeeded"),
        (LOG, lambda *call: Completed(0, b"", b"") if call == (IDS[1], "poll") else None, "db.1 has received 0"),
        (PROGRAM, once("write", b""), "exited with 1: Traceback"),
        (PROGRAM, once("write", b"debug\n"), "printed no valid response"),
        (PROGRAM, once("write", b'{"id": 0, "type": "ok"}\n'), "with the id 0"),
        (PROGRAM, once("read", b'{"id": 0, "type": "ok", "value": true}\n'), "printed no valid response"),
        (PROGRAM, always("write", "hang"), "no write succeeded"),
    ],
)
def test_broken_client_or_system_is_unknown(run, table, hook, reason):
    result = run(Cluster(hook), table)
    assert result.verdict == "unknown"
    assert reason in "\n".join(result.reasons)


@pytest.mark.parametrize(
    ("system", "hook", "is_stall_named"),
    [
        ("", always("ready", "hang"), True),
        ("", always("ready", Completed(1, b"", b"refused")), True),
        ("", always("ready", Completed(127, b"", b"ready: not found")), False),
        (', setup = "setup"', always("setup", Completed(126, b"", b"setup: permission denied")), False),
        ("", lambda _, f: Completed(127 if now_s() > 6 else 1, b"", b"put") if f == "write" else None, False),
    ],
    ids=["hangs", "refuses", "ready-command", "setup-command", "client-command"],
)
def test_starvation_is_named_only_if_more_time_could_have_helped(run, system, hook, is_stall_named):
    result = run(Cluster(hook), system=system, stall=0.9)
    assert result.verdict == "unknown"
    assert ("starved of CPU" in "\n".join(result.reasons)) == is_stall_named


def test_no_claim_holds_if_the_system_never_started(run):
    result = run(Cluster(always("ready", "hang")))
    assert [claim.name for claim in result.claims if claim.status == "held"] == []


def test_system_that_does_not_recover_is_not_accused_of_losing_data(run):
    cluster = Cluster()
    answers = {"ready": Completed(1, b"", b"no leader"), "all": Completed(0, b"", b"")}
    cluster.hook = lambda _, operation: answers.get(operation) if len(cluster.entries) > 9 else None
    result = run(cluster, SET)
    assert (result.verdict, "after the faults" in result.reasons[0]) == ("fail", True)
    assert result.failed == ("recovered",)


def test_history_has_a_limit(run, monkeypatch):
    monkeypatch.setattr(pool, "HISTORY_SIZE_MAX", 10)
    assert "the history grew too large" in run(Cluster(), SET).reasons[0]


@pytest.mark.parametrize("table", [SET, LOG])
@pytest.mark.slow_except("*set*")
def test_lost_writes_are_not_availability(run, tmp_path, table, without_early_end):
    without_early_end()  # the log's gap is a violation long before the final reads
    cluster = after_heal("append", EMPTY, until_s=2)
    result = run(cluster, table, KILL, duration="3s")
    assert result.metrics["client_availability_pct"] < 80
    assert result.metrics["client_unavailable_ms"] > 1000
    lost = result.history.counts["lost"]
    assert result.metrics["client_writes_lost"] == lost
    page = render(read_trace(tmp_path / "trace"), result, title="")
    assert f"{lost} lost writes counted as failed" in page
    assert f"{lost} were acknowledged but lost" in page


@pytest.mark.parametrize(
    ("duration", "budget_ms", "verdict"), [("3s", 1000, "fail"), ("400ms", 1000, "unknown"), ("400ms", 5000, "pass")]
)
@pytest.mark.slow_except("3s-1000-fail")
def test_recovery_time_is_that_of_the_slowest_member(run, tmp_path, duration, budget_ms, verdict):
    cluster = after_heal("append", REFUSED, IDS[1:], until_s=2)
    result = run(cluster, SET, f"{KILL}[expect.budget]\nclient_recovery_ms = {budget_ms}", duration=duration)
    assert result.metrics["client_recovery_ms"] == result.metrics["client_recovery_ms.db.1"] > 1000
    assert (result.verdict, result.slowest_member) == (verdict, "db.1")
    assert "slowest member: db.1" in render(read_trace(tmp_path / "trace"), result, title="")


@pytest.mark.parametrize("switch_s", [2, 1000])
def test_standby_does_not_delay_the_recovery_even_if_it_takes_over(run, switch_s):
    cluster = Cluster(lambda *call: REFUSED if call == (IDS[now_s() < switch_s], "append") else None)
    result = run(cluster, SET, KILL + "[expect.budget]\nclient_recovery_ms = 500", duration="3s")
    assert (result.reasons, result.slowest_member) == ((), "db.0")


def test_system_that_did_not_recover_has_no_recovery_time(run):
    result = run(after_heal("append", REFUSED, IDS[1:]), SET, KILL + "[expect.budget]\nclient_recovery_ms = 5000")
    assert {value for name, value in result.metrics.items() if "recovery" in name} == {None}
    assert (result.failed, claim_of(result, "client_recovery_ms").status) == (("recovered",), "undecided")


def test_budgets_fail_for_a_client_that_never_recovers(run):
    cluster = Cluster()
    refused = Completed(111, b"", b"")
    cluster.hook = lambda id, operation: refused if operation == "append" and cluster.attempts[id] else None
    budgets = {"client_recovery_ms.db.1": 1, "client_unavailable_ms.db.1": 100, "client_availability_pct.db.1": 90}
    budgets |= {"client_availability_pct.db.0": 100, "client_unavailable_ms.db.7": 1}
    table = "\n".join(f"{name} = {limit}" for name, limit in budgets.items())
    result = run(cluster, SET, f"{KILL}[expect.budget]\n{table}")
    assert result.verdict == "fail"
    named = [reason.split()[0].rstrip(":") for reason in result.reasons]
    assert sorted(named) == sorted({"recovered", *budgets} - {"client_availability_pct.db.0"})


@pytest.mark.parametrize("moment", ["deployment", "fault", "removal"])
def test_cancelled_run_removes_the_system(run, moment):
    cluster = Cluster()
    request = cluster.request

    async def cancelling(replica, path, **arguments):
        if path == {"deployment": "/v1/jobs/c1/db", "removal": "/v1/jobs/c1/db/stop"}.get(moment):
            cancel()
            await asyncio.sleep(0.01)
        return await request(replica, path, **arguments)

    def cancel():
        if not cluster.task.cancelling():
            cluster.task.cancel()

    cluster.request = cancelling
    cluster.hook = lambda *_: cancel() if moment == "fault" and cluster.killed else None
    with pytest.raises(asyncio.CancelledError):
        run(cluster, PROGRAM, KILL)


def interrupted_after(delay_s, cluster):
    """Interrupt the run this long after its first readiness check."""
    hook = cluster.hook

    def start_timer(allocation, operation):
        asyncio.get_running_loop().call_later(delay_s, cluster.interruption.request)
        cluster.hook = hook
        return hook(allocation, operation)

    cluster.hook = start_timer
    return cluster


@pytest.mark.parametrize("delay_s", [0, 0.05, 0.2, 0.3])
@pytest.mark.parametrize("table", [SET, LOG, PROGRAM], ids=["set", "log", "program"])
def test_interrupted_run_neither_passes_nor_accuses(run, table, delay_s):
    budget = "[expect]\nbudget = {client_availability_pct = 99}\n"
    result = run(interrupted_after(delay_s, Cluster()), table, budget + KILL)
    assert (result.verdict, result.interrupted, result.reasons[0]) == ("unknown", True, "the run was interrupted")
    decided = [claim.name for claim in result.claims if claim.status != "undecided"]
    assert decided == (["skerry-invariants"] if delay_s else [])


@pytest.mark.parametrize(("delay_s", "verdict"), [(2, "unknown"), (1000, "fail")])
def test_write_is_not_lost_if_the_wait_for_it_is_interrupted(run, delay_s, verdict):
    result = run(interrupted_after(delay_s, Cluster(once("append", EMPTY))), SET, KILL)
    assert result.verdict == verdict
    assert {"recovered", "exercised"} <= {claim.name for claim in result.claims if claim.status == "held"}


@pytest.mark.parametrize(("delay_s", "verdict"), [(0.2, "unknown"), (12, "pass")])
def test_interruption_kills_members_that_do_not_stop(run, delay_s, verdict):
    class Stubborn(Cluster):
        def read(self, path):
            if path == "/v1/jobs" and not self.killed and not self.is_healed:
                return document_of(JobList, jobs=[{"job": "c1/db", "state": "stopping"}])
            return super().read(path)

    cluster = interrupted_after(delay_s, Stubborn())
    assert run(cluster, SET).verdict == verdict
    assert cluster.is_healed


def test_violation_before_an_interruption_stays(run):
    result = run(interrupted_after(0.35, Cluster(once("read", Completed(0, b"987654", b"")))))
    assert (result.failed, result.interrupted) == (("linearizable",), True)


@pytest.mark.parametrize("prefix", ["/v1/jobs/", "/v1/logs/"])
def test_response_that_does_not_decode_makes_the_run_inconclusive(run, prefix):
    class Garbling(Cluster):
        def read(self, path):
            return {} if self.is_healed and path.startswith(prefix) else super().read(path)

    result = run(Garbling(), SET, KILL)
    assert result.verdict == "unknown"
    assert "response is not a valid" in " ".join(result.reasons)


@pytest.mark.parametrize("garbled", ["/v1/logs/c1/db.0", "/v1/jobs"])
def test_response_that_does_not_decode_does_not_end_the_cleanup(run, monkeypatch, garbled):
    class Garbling(Cluster):
        def read(self, path):
            return {} if path.partition("?")[0] == garbled else super().read(path)

    stop_load = AsyncMock(return_value=True)
    monkeypatch.setattr(LoadGenerator, "stop_jobs", stop_load)
    cluster = Garbling()
    if garbled == "/v1/jobs":  # without the job list, nothing shows that the volumes are no longer in use
        cluster.removals = ["/v1/jobs/c1/db/stop"]
    result = run(cluster, SET, KILL)
    assert result.verdict == "unknown"
    stop_load.assert_awaited()
    assert ("the system was not removed" in str(result.claims)) == (garbled == "/v1/jobs")


def test_check_command_does_not_replace_the_model(run):
    assert run(Cluster(once("append", EMPTY)), SET, '[expect]\ncheck = "true"').verdict == "fail"


def after_heal(operation, result, allocations=IDS, until_s=1000):
    """Return a cluster in which an operation has another result from the heal on."""
    cluster = Cluster()
    calls = [(allocation, operation) for allocation in allocations]
    cluster.hook = lambda *call: result if call in calls and cluster.is_healed and now_s() < until_s else None
    return cluster


def exiting(cluster=None, **status):
    cluster = cluster or Cluster()
    cluster.on_heal = lambda: cluster.trace_exit(**status)
    return cluster


@pytest.mark.parametrize("is_waived", [False, True])
@pytest.mark.parametrize(
    ("name", "table", "make", "words"),
    [
        ("no-lost-elements", SET, lambda: Cluster(once("append", EMPTY)), "lacks 1 of"),
        ("recovered", SET, lambda: after_heal("append", REFUSED), "no add succeeded"),
        ("recovered", REGISTER, lambda: after_heal("cas", REFUSED), "no cas succeeded"),
        ("recovered", REGISTER, lambda: after_heal("write", "hang"), "timeout (stderr: still dialling)"),
        ("no-crash", SET, lambda: exiting(reason="signaled", signal=6), "db.0 exited with signal 6 (SIGABRT)"),
        ("no-crash", SET, lambda: exiting(reason="exited", code=0), "db.0 exited with code 0"),
        ("converged", SET, lambda: after_heal("all", EMPTY, IDS[1:]), "db.1 lacks"),
    ],
)
def test_each_claim_alone_fails_a_run_unless_it_is_waived(run, name, table, make, words, is_waived):
    result = run(make(), table, KILL + f'[expect]\nwaive = ["{name}"]' * is_waived)
    claim = claim_of(result, name)
    assert (claim.status, claim.waived, words in claim.summary) == ("violated", is_waived, True), claim
    assert result.verdict == ("pass" if is_waived else "fail"), result.reasons
    assert decide([other for other in result.claims if other is not claim]) == "pass"


@pytest.mark.parametrize(("answer", "words"), [(EMPTY, "the poller in db.1 has received"), (REFUSED, "poll failed")])
def test_dead_poller_neither_recovers_nor_converges(run, answer, words):
    result = run(after_heal("poll", answer, IDS[1:]), LOG, KILL)
    assert result.failed == ("recovered", "converged")
    assert all(words in reason for reason in result.reasons)


def test_run_makes_every_default_claim(run):
    names = [claim.name for claim in run(Cluster(), SET, KILL).claims]
    assert names[:5] == ["no-lost-elements", "no-crash", "recovered", "converged", "exercised"]
    assert names[5:] == ["skerry-invariants", "harness"]


@pytest.mark.parametrize(("operation", "answer"), [("append", None), ("append", REFUSED), ("all", EMPTY)])
def test_fault_that_could_not_be_healed_is_not_the_systems_failure(run, operation, answer):
    def fail():
        raise ChaosError("the agent did not respond")

    cluster = after_heal(operation, answer)
    cluster.on_heal = fail
    result = run(cluster, SET, KILL + "[expect.budget]\nclient_availability_pct = 100")
    assert (result.verdict, result.reasons[0].partition(":")[0]) == ("unknown", "not healed")


@pytest.mark.parametrize(("per", "reasons"), [("job:db/0", 1), ("job:db/1", 0)])
def test_fault_must_overlap_an_operation_or_stop_a_working_client(run, per, reasons):
    result = run(Cluster(), PROGRAM, KILL.replace("150ms", "1ms"), per=per)
    assert [reason[:35] for reason in result.reasons] == ["no client tried an operation during"] * reasons


@pytest.mark.parametrize(
    ("table", "operation", "result", "allocations"),
    [
        (SET, "all", EMPTY, IDS),
        (SET, "all", EMPTY, IDS[1:]),
        (SET, "append", "hang", IDS),
        (LOG, "poll", EMPTY, IDS),
        (REGISTER, "read", REFUSED, IDS[1:]),
        (REGISTER, "ready", REFUSED, IDS),
    ],
)
@pytest.mark.slow_except("*-all-result0-allocations0", "*eady-result5-allocations5")
def test_system_may_use_its_whole_timeout(run, table, operation, result, allocations):
    assert run(after_heal(operation, result, allocations, until_s=4.5), table, KILL).reasons == ()


@pytest.mark.parametrize("refusal", [REFUSED, Completed(1, b"", b"standby"), "hang"])
@pytest.mark.parametrize("table", [REGISTER, LOG])
@pytest.mark.slow_combinations
def test_standby_may_refuse_everything_and_change_places(run, table, refusal):
    cluster = Cluster()
    cluster.hook = lambda id, operation: refusal if operation != "ready" and id != IDS[cluster.is_healed] else None
    assert run(cluster, table, KILL).verdict == ("unknown" if refusal == "hang" else "pass")


@pytest.mark.parametrize(
    ("stall", "until_s", "verdict"),
    [(0.2, 1000, "fail"), (0.8, 1000, "fail"), (0.97, 1000, "unknown"), (0.8, 7, "unknown"), (0.8, 3, "pass")],
)
def test_stall_excuses_only_a_miss_that_it_explains(run, stall, until_s, verdict):
    result = run(after_heal("append", REFUSED, until_s=until_s), SET, KILL, stall=stall)
    assert (result.verdict, "stalled for" in "".join(result.reasons)) == (verdict, verdict == "unknown")


def test_stall_never_excuses_lost_data_or_a_crash(run, without_early_end):
    without_early_end()
    result = run(exiting(Cluster(once("append", EMPTY)), reason="exited", code=3), SET, KILL, stall=0.95)
    assert result.failed == ("no-lost-elements", "no-crash")
    assert claim_of(result, "no-crash").evidence[0] == "log: hello"


@pytest.mark.parametrize("reason", ["evicted", "oom"])
def test_exit_caused_by_skerry_is_not_blamed_on_the_system(run, reason):
    result = run(exiting(after_heal("all", EMPTY), reason=reason, signal=9), SET, KILL)
    assert (result.verdict, "Skerry disturbed" in result.reasons[0]) == ("unknown", True)


@pytest.mark.parametrize("operation", ["append", "all", "ready"])
def test_lost_connection_to_a_client_is_not_the_systems_fault(run, operation):
    assert run(after_heal(operation, NoResponse("disconnected")), SET, KILL).verdict == "unknown"


def log_and_exit(cluster, logged, signal):
    cluster.only_logger = "db.0"
    log_lines(cluster, logged)
    cluster.trace_exit(reason="signaled", signal=signal)


WORKER_DIED = "[alert] worker process 7 exited on signal 11"
TRACEBACK = 'Traceback (most recent call last):\n  File "db.py", line 1, in verify_checksum\n'
UNCAUGHT = TRACEBACK.replace("verify_checksum", "<module>") + "OSError: 7"
CAUSED = "\n\nThe above exception was the direct cause of the following exception:\n\n"


@pytest.mark.parametrize(
    ("kernel", "logged", "status", "text"),
    [
        ("crash", "", "violated", "a child process of db.0 exited with signal 11 (SIGSEGV)"),
        ("deliberate", WORKER_DIED, "held", "to which another process sent one"),
        ("early", "", "held", "no child process died"),
        ("nothing", WORKER_DIED, "undecided", "the kernel saw no such crash"),
        ("nothing", "exited: db (exit status 2; not expected)", "violated", "logged the crash"),
        ("nothing", "panic: nil map", "undecided", "may have recovered"),
        ("nothing", "panic: nil map\nworker 7 exited with status 2", "violated", "logged the crash"),
        ("nothing", UNCAUGHT + "\n[ERROR] Worker (pid:7) exited with code 1", "violated", "logged the crash"),
        ("nothing", UNCAUGHT, "undecided", "crash_patterns"),
        ("nothing", "Process ForkProcess-2:\n" + TRACEBACK, "undecided", "crash_patterns"),
        ("nothing", TRACEBACK + "OSError\nworker 7 exited with code 1", "undecided", "crash_patterns"),
        ("nothing", "worker process 7 exited with code 101", "undecided", "crash_patterns"),
        ("nothing", TRACEBACK + "OSError\nworker 7 exited with code 143", "held", "no child process died"),
        ("nothing", 'background worker "launcher" (PID 7) exited with exit code 1', "held", "no child process died"),
        ("unavailable", WORKER_DIED, "violated", "logged the crash"),
        ("unavailable", "worker process 7 exited on signal 9", "held", "Only logs cover"),
        ("restarted", "", "held", "its agent was interrupted"),
    ],
)
@pytest.mark.slow_combinations("kernel", "status")
def test_crash_of_a_child_is_judged_by_the_kernel_and_then_by_the_log(run, kernel, logged, status, text):
    def crash():
        log_lines(cluster, logged)
        if kernel in ("crash", "deliberate", "early"):
            at = 1 if kernel == "early" else 1000 + now_s()
            cluster.crashes = [ChildCrash(id, "", 11, at, kernel == "deliberate") for id in IDS]
        if kernel == "restarted":
            cluster.crash_reports = 0

    cluster = ClusterWithDisks()
    cluster.crash_gap, cluster.on_heal = "it needs root" * (kernel == "unavailable"), crash
    claim = claim_of(run(cluster, SET, KILL.replace("kill", "power")), "no-crash")
    assert claim.status == status
    assert text in str(claim)


@pytest.mark.parametrize(
    ("signal", "ago_s", "fault", "status"),
    [(6, 0, "full-disk", "held"), (11, 0, "full-disk", "violated"), (6, 0.1, "power", "held")],
)
def test_faults_excuse_a_child_as_they_do_a_main_process(run, signal, ago_s, fault, status):
    def crash():
        log_lines(cluster, "PANIC: could not write: No space left on device\nLOG: reinitializing")
        cluster.crashes = [ChildCrash(IDS[1], "", signal, 1000 + now_s() - ago_s)]

    cluster = ClusterWithDisks()
    cluster.on_heal = crash
    assert claim_of(run(cluster, SET, KILL.replace("kill", fault)), "no-crash").status == status


@pytest.mark.parametrize(
    ("logged", "skipped", "status"),
    [
        ("noise\n" * 100 + "x" * 2000 + "invariant 7 broken" + "\nnoise" * 100, 0, "violated"),
        ("broken invariant 7", 0, "held"),
        ("noise", 100, "undecided"),
    ],
    ids=["dropped-line", "no-match", "trimmed-log"],
)
def test_crash_patterns_cover_the_whole_log_of_the_run(run, monkeypatch, logged, skipped, status):
    monkeypatch.setattr("chaos.system.logs.LINES_MAX", 10)
    cluster = ClusterWithDisks()
    cluster.log = [{"stream": "stderr", "text": "invariant 1 broken, while starting", "t": 1.0}] * 100
    cluster.on_heal = partial(log_lines, cluster, logged, skipped=skipped)
    result = run(cluster, SET, KILL.replace("kill", "power"), system=', crash_patterns = ["invariant * broken"]')
    assert claim_of(result, "no-crash").status == status


def test_failed_recovery_names_the_files_that_the_power_cut_damaged(run):
    cluster = ClusterWithDisks(lambda allocation, operation: REFUSED if cluster.is_healed else None)
    cluster.proof = DiskProof(damaged={"/data/meta": "lost at least 2 of 2 bytes", "/data/new": "reappeared"})
    claim = claim_of(run(cluster, SET, KILL.replace("kill", "power")), "recovered")
    assert "/data/meta of db.1 lost at least 2 of 2 bytes" in claim.summary
    assert "/data/new of db.1 reappeared" in claim.evidence[-1]


@pytest.mark.parametrize(
    ("fault", "target", "signal", "logged", "verdict"),
    [
        ("full-disk", "db/0", 6, "No space left on device", "pass"),
        ("full-disk", "db/0", 7, "", "pass"),
        ("full-disk", "db/0", 6, "", "unknown"),
        ("full-disk", "db/0", 6, "No space left on device\npanic: index out of range", "unknown"),
        ("bit-rot", "db/0", 6, "bad checksum", "pass"),
        ("bit-rot", "db/0", 6, "panic: index out of range", "unknown"),
        ("wipe", "db/0", 6, "open wal: no such file or directory", "pass"),
        ("wipe", "db/0", 6, "", "unknown"),
        ("wipe", "db/0", 6, "the journal is missing; starting with an empty one", "unknown"),
        ("wipe", "db/0", 6, "the journal is missing\nlost the primary, exiting", "unknown"),
        ("wipe", "db/0", 6, "the journal is missing\nPlease restore a backup.\nshutting down", "pass"),
        ("wipe", "db/0", 6, TRACEBACK + "TypeError: store() missing 1 required argument: 'data'", "fail"),
        ("bit-rot", "db/0", 6, TRACEBACK + "IndexError: 7", "fail"),
        ("bit-rot", "db/0", 6, TRACEBACK + "IndexError: 7\ncannot read the journal", "unknown"),
        ("bit-rot", "db/0", 6, "bad checksum\npanic: runtime error: nil pointer dereference", "fail"),
        ("bit-rot", "db/0", 6, f"{TRACEBACK}ValueError: bad CRC{CAUSED}{TRACEBACK}RuntimeError: no start", "pass"),
        ("bit-rot", "db/0", 6, "bad checksum\ndb: crc.c:12: vote: Assertion `term > 0' failed.", "unknown"),
        ("bit-rot", "db/0", 6, "panic: nil map\n\ngoroutine 1 [running]:\nmain.checksum()", "unknown"),
        ("bit-rot", "db/0", 6, "thread 'main' panicked at src/db.rs:1:2:\nbad checksum\nnote: run with", "pass"),
        ("bit-rot", "db/0", 6, "Error: cannot open\n\nCaused by:\n    bad checksum", "pass"),
        ("bit-rot", "db/0", 6, "checksums: ok", "unknown"),
        ("bit-rot", "db/0", 11, "bad checksum", "fail"),
        ("bit-rot", "db/1", 6, "bad checksum", "fail"),
        ("power", "db/0", 6, "bad checksum", "fail"),
    ],
)
@pytest.mark.slow_combinations("fault", "signal", "verdict")
def test_only_a_deliberate_exit_on_a_damaged_volume_is_no_crash(run, fault, target, signal, logged, verdict):
    cluster = ClusterWithDisks()
    cluster.on_heal = partial(log_and_exit, cluster, logged, signal)
    assert run(cluster, SET, KILL.replace("kill", fault).replace("db/1", target)).verdict == verdict


@pytest.mark.parametrize(
    ("fault", "logged", "stays_up", "status"),
    [
        ("bit-rot", "bad checksum", False, "undecided"),
        ("wipe", "this member has no data", False, "undecided"),
        ("bit-rot", "bad checksum", True, "violated"),
        ("bit-rot", "panic: index out of range", False, "violated"),
        ("full-disk", "No space left on device", False, "violated"),
    ],
)
@pytest.mark.slow_combinations("status")
def test_member_that_waits_for_a_repair_is_not_accused(run, fault, logged, stays_up, status):
    def refuse_the_files():
        log_and_exit(cluster, logged, signal=6)
        if stays_up:
            cluster.tracer.emit("run", do="start", pid=2, allocation=IDS[0])

    cluster = ClusterWithDisks(lambda allocation, operation: REFUSED if cluster.is_healed else None)
    cluster.on_heal = refuse_the_files
    result = run(cluster, SET, KILL.replace("kill", fault).replace("db/1", "db/0"), duration="6s")
    assert claim_of(result, "recovered").status == status


def test_failures_of_another_fault_do_not_prove_a_full_disk(run):
    async def fill(fault, disks):
        cluster.targets = disks.allocations

    cluster = ClusterWithDisks(lambda allocation, operation: REFUSED if cluster.killed else None)
    cluster.impair_disks = fill
    result = run(cluster, SET, KILL.replace("kill", "full-disk") + KILL.replace("100ms", "150ms"))
    assert "may have refused no write" in claim_of(result, "exercised").summary


def test_secret_word_does_not_hide_a_full_disk(run, tmp_path):
    async def fill(fault, disks):
        cluster.targets = disks.allocations

    cluster = ClusterWithDisks(lambda *_: Completed(111, b"no space left", b"") if cluster.killed else None)
    cluster.impair_disks = fill
    with hiding(["space"]):
        result = run(cluster, SET, KILL.replace("kill", "full-disk") + KILL.replace("100ms", "150ms"))
    assert "may have refused no write" not in claim_of(result, "exercised").summary
    assert "space" not in str(history(tmp_path))


@pytest.mark.parametrize("operation", ["ready", "append"])
def test_secret_word_does_not_hide_progress(run, tmp_path, operation):
    cluster = after_heal(operation, Completed(111, b"", b"still loading"), until_s=15)
    with hiding(["loading"]):
        result = run(cluster, SET, KILL)
    assert result.verdict == "pass", result.reasons
    assert "loading" not in f"{result} {history(tmp_path)}"


def test_run_is_refused_if_a_node_may_discard_an_empty_dir(run, tmp_path):
    (tmp_path / "db.yaml").write_text("name: db\nreplicas: 2\ncommand: [db]\nvolumes: [{name: data, emptyDir: {}}]")
    cluster = ClusterWithDisks()
    cluster.begin_experiment = AsyncMock(side_effect=ChaosError("timed out"))
    with pytest.raises(FaultUnsupported, match="cannot tell a1 to keep the emptyDir"):
        run(cluster, SET, KILL)


@pytest.mark.parametrize(
    ("note", "member", "ago_s", "signal", "logged", "verdict"),
    [
        (NoteCode.SYNC_FAILED, 0, 0.1, 6, "fsync: Input/output error", "pass"),
        (NoteCode.SYNC_FAILED, 0, 0.1, 6, "panic: sync wal: input/output error", "pass"),
        (NoteCode.SYNC_FAILED, 0, 0.1, 6, "sync wal: input/output error\npanic: index out of range", "unknown"),
        (NoteCode.SYNC_FAILED, 0, 0.1, 6, "", "unknown"),
        (NoteCode.SYNC_INTERRUPTED, 0, 0.1, 6, "", "unknown"),
        (NoteCode.SYNC_INTERRUPTED, 1, 0.1, 6, "", "fail"),
        (NoteCode.SYNC_INTERRUPTED, 0, 20, 6, "", "fail"),
        (NoteCode.SYNC_FAILED, 0, 0.1, 11, "", "fail"),
        (NoteCode.SYNC_FAILED, 1, 0.1, 6, "", "fail"),
        (NoteCode.SYNC_FAILED, 0, 5, 6, "", "unknown"),
        (NoteCode.SYNC_FAILED, 0, 5, 6, "fsync: Input/output error", "unknown"),
        (NoteCode.SYNCS_INTERCEPTED, 0, 0, 6, "", "fail"),
        (NoteCode.SYNCS_INTERCEPTED, 0, 0, 6, "fsync: Interrupted system call", "unknown"),
        (NoteCode.SYNC_GATE_DIED, 0, 0, 6, "", "unknown"),
    ],
)
@pytest.mark.slow_combinations("verdict")
def test_failing_disk_excuses_only_an_exit_on_its_own_error(run, note, member, ago_s, signal, logged, verdict):
    def exit_after_the_note():
        for code in (NoteCode.SYNCS_INTERCEPTED, note):
            cluster.tracer.emit("note", code=code, text="", allocation=IDS[member], at=1000 + now_s() - ago_s)
        log_and_exit(cluster, logged, signal)

    cluster = ClusterWithDisks()
    cluster.on_heal = exit_after_the_note
    assert run(cluster, SET, KILL.replace("kill", "failing-disk").replace("db/1", "db/0")).verdict == verdict


@pytest.mark.parametrize(("note", "verdict"), [(NoteCode.SYNC_INTERRUPTED, "unknown"), (NoteCode.SYNC_FAILED, "fail")])
def test_only_an_exit_on_an_interrupted_sync_excuses_what_follows(run, note, verdict):
    def exit_twice_and_lose_data():
        cluster.tracer.emit("note", code=note, text="", allocation=IDS[0], at=1000 + now_s() - 0.1)
        cluster.trace_exit(reason="exited", code=1)
        cluster.trace_exit(reason="exited", code=1)
        cluster.entries.clear()

    cluster = Cluster()
    cluster.on_heal = exit_twice_and_lose_data
    assert run(cluster, SET, KILL).verdict == verdict


def test_target_whose_syncs_are_not_intercepted_is_refused(run):
    cluster = ClusterWithDisks()
    cluster.report = ExperimentReport(unreachable_syncs={IDS[1]: "has no filter"})
    with pytest.raises(FaultUnsupported, match=r"cannot apply hung-disk: .* has no filter"):
        run(cluster, SET, KILL.replace("kill", "hung-disk"))


def test_hung_disk_outlasts_a_kill_that_begins_at_its_end(run):
    cluster, killed_at_heals = ClusterWithDisks(), []
    cluster.targets, cluster.impair_disks = IDS[1:2], AsyncMock()

    async def heal(fault):
        killed_at_heals.append(set(cluster.killed))
        return await ClusterWithDisks.heal(cluster, fault)

    cluster.heal = heal
    run(cluster, SET, KILL.replace("kill", "hung-disk") + KILL.replace("100ms", "250ms"))
    assert killed_at_heals[0] == {IDS[1]}


@pytest.mark.parametrize(("idle", "verdict"), [(IDS, "unknown"), (IDS[:1], "pass")])
def test_power_cut_needs_a_target_with_something_to_lose(run, idle, verdict):
    async def heal(fault):
        evidence = await Cluster.heal(cluster, fault)
        return Evidence(evidence.touched, disks={name: DiskProof(is_idle=name in idle) for name in IDS})

    cluster = ClusterWithDisks()
    cluster.heal = heal
    assert run(cluster, SET, KILL.replace("kill", "power").replace("db/1", "db")).verdict == verdict


@pytest.mark.parametrize(
    ("logged", "result", "verdict"),
    [("saved", None, "unknown"), ("No space left on device", None, "pass"), ("saved", REFUSED, "pass")],
)
def test_full_disk_needs_a_reaction(run, logged, result, verdict):
    async def fill(fault, disks):
        cluster.targets, cluster.hook = disks.allocations, always("append", result)
        cluster.log = [*cluster.log, {"stream": "stderr", "text": logged, "t": 1000.1 + now_s()}]

    cluster = ClusterWithDisks()
    cluster.impair_disks = fill
    cluster.on_heal = lambda: setattr(cluster, "hook", always("append", None))
    assert run(cluster, SET, KILL.replace("kill", "full-disk")).verdict == verdict


@pytest.mark.parametrize(
    ("fault", "logged", "status"),
    [
        ("wipe", "index out of range", "undecided"),
        ("bit-rot", "bad checksum", "held"),
        ("full-disk", "index out of range", "violated"),
        ("full-disk", "No space left on device", "undecided"),
    ],
)
def test_late_exit_after_a_disk_fault_is_judged_by_its_log(run, fault, logged, status):
    def exit_late():
        cluster.log = [*cluster.log, {"stream": "stderr", "text": logged, "t": 1000 + now_s()}]
        cluster.trace_exit(reason="exited", code=1)

    cluster = ClusterWithDisks()
    cluster.on_heal = lambda: asyncio.get_running_loop().call_later(11, exit_late)
    result = run(cluster, "", KILL.replace("kill", fault).replace("db/1", "db/0"), duration="12s")
    assert claim_of(result, "no-crash").status == status


@pytest.mark.parametrize(
    ("policy", "verdict"), [("Never", "unknown"), ("OnFailure\nbackoffLimit: 1", "unknown"), ("OnFailure", "fail")]
)
def test_member_that_is_left_down_after_a_full_disk_is_not_accused(run, tmp_path, policy, verdict):
    (tmp_path / "db.yaml").write_text(f"name: db\nreplicas: 2\ncommand: [db]\nrestartPolicy: {policy}")
    cluster = ClusterWithDisks(lambda allocation, operation: REFUSED if cluster.is_healed else None)
    cluster.on_heal = lambda: [cluster.trace_exit(reason="exited", code=1) for _ in range(2)]
    assert run(cluster, SET, KILL.replace("kill", "full-disk").replace("db/1", "db/0")).verdict == verdict


def test_power_cut_that_missed_a_file_cannot_pass(run):
    cluster = ClusterWithDisks()
    cluster.proof = DiskProof(problem="it did not reach /db")
    result = run(cluster, SET, KILL.replace("kill", "power"))
    assert (result.verdict, "did not reach /db" in result.reasons[0]) == ("unknown", True)


def test_crash_on_a_loop_disk_that_was_too_small_is_undecided(run):
    cluster = exiting(ClusterWithDisks(), reason="exited", code=1)
    cluster.report = ExperimentReport(filled="/data")
    assert run(cluster, SET, KILL.replace("kill", "power")).verdict == "unknown"


@pytest.mark.parametrize("volumes", [MemberVolumes(False), MemberVolumes(True, (IDS[0],))])
def test_target_without_a_volume_of_its_own_is_refused(run, volumes):
    cluster = ClusterWithDisks()
    cluster.report = ExperimentReport({IDS[1]: volumes})
    with pytest.raises(FaultUnsupported, match="cannot apply power"):
        run(cluster, SET, KILL.replace("kill", "power"))


def test_restart_backoff_does_not_count_against_the_timeout(run):
    cluster = Cluster()
    cluster.backing_off = lambda id: cluster.is_healed and id == IDS[1] and now_s() < 30
    assert claim_of(run(cluster, SET, KILL), "recovered").status == "held"


@pytest.mark.parametrize(
    ("fields", "until_s", "verdict"),
    [
        ({"pull": "active"}, 200, "pass"),
        ({"pull": "active", "is_stale": True}, 200, "unknown"),
        ({}, 200, "unknown"),
        ({"pull": "failing"}, 20, "unknown"),
    ],
)
def test_run_waits_only_for_a_pull_that_makes_progress(run, fields, until_s, verdict):
    cluster = Cluster()
    running = cluster.allocations

    async def allocations():
        first, second = await running()
        if now_s() < until_s + 10:  # the start that follows a long pull is excused too
            first = msgspec.structs.replace(first, state="starting", **(fields if now_s() < until_s else {}))
        return [first, second]

    cluster.allocations = allocations
    assert run(cluster, SET, KILL).verdict == verdict


def test_clock_starts_when_slow_clients_work(run):
    cluster = Cluster()
    cluster.start_s = 0.3
    result = run(cluster, PROGRAM)
    assert (result.reasons, result.metrics["client_availability_pct"]) == ((), 100)


def test_slow_client_program_starts_again_during_the_load(run):
    cluster = Cluster()
    cluster.start_s = 0.07
    result = run(cluster, PROGRAM, KILL + "[expect.budget]\nclient_recovery_ms.db.1 = 500", duration="1s")
    assert result.reasons == ()


def test_slow_client_program_does_not_miss_a_stale_read_after_a_timeout(run):
    def hook(id, operation):
        if (id, operation) != (IDS[0], "read") or not cluster.killed:
            return None
        reads.append(operation)
        if len(reads) > 1:
            cluster.registers.clear()
        return "hang" if len(reads) == 1 else None

    cluster, reads = Cluster(hook), []
    cluster.start_s = 0.07
    assert run(cluster, PROGRAM, KILL.replace("150ms", "500ms"), duration="1s").failed == ("linearizable",)


def slow(cluster, delay_s):
    """Make each command take `delay_s(operation, env)` seconds to reach the store."""
    perform = cluster.run

    async def run(allocation, command, env=None, stdin=b"", timeout_s=10.0):
        needed_s = delay_s(command[2], env)
        await asyncio.sleep(min(needed_s, timeout_s))
        if needed_s > timeout_s:
            raise NoResponse("timeout")
        return await perform(allocation, command, env, stdin, timeout_s)

    cluster.run = run
    return cluster


@pytest.mark.parametrize("table", [SET, REGISTER, LOG])
def test_client_that_is_slower_than_its_timeout_earns_no_pass(run, table):
    result = run(slow(Cluster(), lambda *_: 0.07), table, KILL)
    assert (result.verdict, "raise clients.timeout" in result.reasons[0]) == ("unknown", True), result.reasons


def test_watch_that_only_replays_after_the_heal_fails(run):
    cluster = Cluster()
    slow(cluster, lambda operation, env: 99 * (operation == "poll" and cluster.is_healed and env["OFFSET"] != "0"))
    assert run(cluster, LOG, KILL).failed == ("recovered",)


@pytest.mark.parametrize("table", [SET, REGISTER])
def test_primary_may_move_during_the_warm_up(run, table):
    cluster = Cluster(lambda id, operation: REFUSED if operation != "ready" and id != IDS[now_s() > 0.6] else None)
    assert run(cluster, table, KILL).reasons == ()


@pytest.mark.parametrize("table", [SET, REGISTER])
def test_member_that_started_late_is_no_standby(run, table):
    def hook(id, operation):
        return REFUSED if operation != "ready" and id == IDS[1] and (now_s() < 2 or cluster.is_healed) else None

    cluster = Cluster(hook)
    assert run(cluster, table, KILL.replace("100ms", "1500ms"), duration="2s").failed == ("recovered", "converged")


@pytest.mark.parametrize("table", [SET, LOG])
def test_primary_may_move_before_the_first_fault(run, table):
    cluster = Cluster()
    cluster.hook = lambda id, operation: REFUSED if operation != "ready" and id != IDS[now_s() > 4] else None
    assert run(cluster, table, KILL.replace("100ms", "3s"), duration="3200ms").reasons == ()


@pytest.mark.parametrize("fault", ["", KILL])
@pytest.mark.parametrize(("table", "operation"), [(REGISTER, "read"), (LOG, "poll")])
@pytest.mark.slow_combinations
def test_member_that_stops_serving_without_a_fault_is_no_standby(run, table, operation, fault):
    cluster = Cluster(lambda *call: REFUSED if call == (IDS[1], operation) and now_s() > 0.06 else None)
    assert "converged" in run(cluster, table, fault.replace("100ms", "500ms"), duration="700ms").failed


def test_read_only_replica_that_started_late_is_no_standby(run):
    def hook(id, operation):
        serves_reads = now_s() > 2 and not cluster.is_healed
        is_refused = operation == "append" or (operation == "all" and not serves_reads)
        return REFUSED if id == IDS[1] and is_refused else None

    cluster = Cluster(hook)
    assert run(cluster, SET, KILL.replace("100ms", "2s"), duration="2200ms").failed == ("recovered", "converged")


def test_final_reads_do_not_repeat_until_they_agree_by_chance(run):
    cluster, rng = Cluster(), Random(1)
    cluster.hook = lambda _, operation: EMPTY if operation == "all" and rng.random() < 1 / 3 else None
    assert run(cluster, SET, KILL).verdict == "fail"


def test_reads_may_fail_now_and_then(run):
    rng = Random(1)
    cluster = Cluster(lambda _, operation: REFUSED if operation == "read" and rng.random() < 0.15 else None)
    assert run(cluster, duration="2s").reasons == ()


@pytest.mark.parametrize(("stall", "until_s", "members"), [(0.2, 6.55, IDS[1:]), (0.8, 12.5, IDS)])
def test_late_convergence_on_a_starved_machine_is_unknown(run, stall, until_s, members):
    assert run(after_heal("all", EMPTY, members, until_s), SET, KILL, stall=stall).verdict == "unknown"


def test_eviction_does_not_excuse_an_earlier_violation(run):
    cluster = exiting(Cluster(once("read", Completed(0, b"99999", b""))), reason="oom", signal=9)
    assert run(cluster, REGISTER, KILL).failed == ("linearizable",)


@pytest.mark.parametrize(
    ("fault", "reason", "signal", "verdict"),
    [
        ("pause", "unhealthy", 15, "pass"),
        ("kill", "unhealthy", 15, "fail"),
        ("restart", "killed", 15, "pass"),
        ("restart", "killed", 11, "fail"),
    ],
)
def test_fault_explains_only_the_exit_that_it_causes(run, fault, reason, signal, verdict):
    step = KILL.replace("kill", fault).replace("db/1", "db/0")
    assert run(exiting(reason=reason, signal=signal), SET, step).verdict == verdict


@pytest.mark.parametrize(
    ("code", "text", "logged_s", "verdict"),
    [
        (2, "panic: close of closed channel", 0, "fail"),
        (1, "Traceback (most recent call last):\n  File x\nKeyError", 0, "fail"),
        (1, "Traceback (most recent call last):\n  File x\nKeyError\nshutdown complete", 0, "unknown"),
        pytest.param(2, "GET /\n" * 11_000, 0, "unknown", id="log is cut"),
        (1, "non-fatal error: connection closed", 0, "pass"),
        (139, "Segmentation fault", 0, "fail"),
        (1, "received SIGTERM", 0, "pass"),
        (1, "recovered from panic: bad request", -0.2, "pass"),
        (143, 'Exception in thread "worker" java.lang.InterruptedException', 0, "pass"),
    ],
)
@pytest.mark.slow_combinations("verdict")
def test_panic_during_a_graceful_restart_is_a_crash(run, code, text, logged_s, verdict):
    def exit_with_a_message():
        cluster.log = [{"stream": "stderr", "text": line, "t": 1000 + now_s() + logged_s} for line in text.splitlines()]
        cluster.trace_exit(reason="killed", code=code)

    cluster = Cluster()
    cluster.on_heal = exit_with_a_message
    assert run(cluster, SET, KILL.replace("kill", "restart").replace("db/1", "db/0")).verdict == verdict


@pytest.mark.parametrize(
    ("field", "limit", "verdict"),
    [
        ("limits", EvictionLimit.EPHEMERAL_STORAGE, "fail"),
        ("requests", EvictionLimit.EPHEMERAL_STORAGE, "pass"),
        ("requests", EvictionLimit.VOLUME_SIZE, "fail"),
        ("limits", EvictionLimit.NODE_PIDS, "pass"),
    ],
)
def test_exceeding_a_storage_limit_that_the_user_set_is_a_crash(run, tmp_path, field, limit, verdict):
    job = tmp_path / "db.yaml"
    job.write_text(f"{job.read_text()}\nresources:\n  {field}:\n    ephemeral-storage: 1Mi")
    assert run(exiting(reason="evicted", signal=9, limit=limit), SET, KILL).verdict == verdict


@pytest.mark.parametrize("wording", [{}, {"message": "it wrote too much"}], ids=["original", "reworded"])
def test_verdict_on_a_size_limit_does_not_depend_on_the_agents_message(run, tmp_path, wording):
    volume, mount = {"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}, {"name": "v", "mountPath": "/v"}
    job = resolve_object({"name": "db", "command": ["db"], "volumes": [volume], "volumeMounts": [mount]})
    launch, volumes = Launch.of(Assignment("default/db.0", 5, 1, job.workload)), Volumes(tmp_path, [])
    asyncio.run(volumes.prestart(launch))
    Path(launch.mounts[0].source, launch.mounts[0].sub_path, "big").write_bytes(os.urandom(2 << 20))
    [eviction] = asyncio.run(volumes.over_limit([launch.assignment])).values()
    sandboxer = Driver()
    attempt = sandboxer.running()
    sandboxer.step(StopRequested(CALLER, *attempt.key, 0, msgspec.structs.replace(eviction, **wording)))
    status = msgspec.to_builtins(sandboxer.end(attempt, ExitStatus(None, 9)))
    assert run(exiting(**status), SET, KILL).failed == ("no-crash",)


def test_cas_that_was_never_sent_is_no_mismatch(run, tmp_path):
    run(Cluster(once("cas", NotSent("paused"))), REGISTER, KILL)
    operations = client_operations(read_trace(tmp_path / "trace"))["c1"]
    [unsent] = [operation for operation in operations if "paused" in operation.ended.text("error")]
    assert not unsent.is_mismatch


@pytest.mark.parametrize(("crashes", "failed"), [(1, ()), (100, ("recovered",))])
def test_member_in_a_slow_crash_loop_has_not_recovered(run, monkeypatch, crashes, failed):
    monkeypatch.setattr(experiment, "STABLE_S", 5)

    def crash():
        cluster.attempts[IDS[1]] += 1

    def schedule_crashes():
        for number in range(1, crashes + 1):
            asyncio.get_running_loop().call_later(3 * number, crash)

    cluster = Cluster()
    cluster.on_heal = schedule_crashes
    assert run(cluster, SET, KILL + '[expect]\nwaive = ["no-crash"]').failed == failed


@pytest.mark.parametrize(("until_s", "failed"), [(4.5, ()), (1000, ("recovered",))])
@pytest.mark.parametrize("refusal", [REFUSED, "hang"])
@pytest.mark.parametrize(("table", "operation"), [(SET, "append"), (REGISTER, "write")])
@pytest.mark.slow_combinations
def test_as_many_members_must_accept_writes_as_before(run, table, operation, refusal, until_s, failed):
    assert run(after_heal(operation, refusal, IDS[1:], until_s), table, KILL).failed == failed


def test_cas_must_work_again_at_each_member(run):
    result = run(after_heal("cas", "hang", IDS[1:]), REGISTER, KILL.replace("100ms", "600ms"), duration="1s")
    assert result.failed == ("recovered",)


def test_member_that_refused_its_first_write_is_no_standby(run):
    def hook(*call):
        if call != (IDS[1], "append"):
            return None
        return REFUSED if cluster.is_healed else next(first_answers, None)

    cluster, first_answers = Cluster(hook), iter([REFUSED])
    assert run(cluster, SET, KILL).failed == ("recovered",)


def test_system_that_wedges_soon_after_a_restart_has_not_recovered(run, monkeypatch):
    monkeypatch.setattr(experiment, "STABLE_S", 5)
    cluster = Cluster(lambda _, operation: REFUSED if operation == "append" and now_s() > 3 else None)
    assert run(cluster, SET, KILL).reasons[0].startswith("recovered: the recovery did not last")


@pytest.mark.parametrize("refusals", [1, 4])
def test_new_client_program_may_need_several_requests_to_find_the_leader(run, monkeypatch, refusals):
    answer, requests, outage_ends_s = Program.readline, defaultdict(int), []

    async def readline(program):
        requests[program] += 1
        if requests[program] <= refusals or now_s() < max(outage_ends_s, default=0):
            return json.dumps(program.op | {"type": "fail"}).encode() + b"\n"
        return await answer(program)

    monkeypatch.setattr(Program, "readline", readline)
    cluster = Cluster()
    cluster.on_heal = lambda: outage_ends_s.append(now_s() + 1)
    assert run(cluster, PROGRAM, KILL).reasons == ()


@pytest.mark.parametrize(("page", "refuses_until_s"), [(1000, 0), (10, 0), (1000, 3)])
def test_one_watch_that_only_replays_after_the_heal_fails(run, page, refuses_until_s):
    cluster, backlog = Cluster(), []
    perform = cluster.run

    async def hang_after_the_backlog(allocation, command, env=None, stdin=b"", timeout_s=10.0):
        if (allocation, command[2]) != (IDS[1], "poll") or not cluster.is_healed:
            return await perform(allocation, command, env, stdin, timeout_s)
        if now_s() < refuses_until_s:
            return REFUSED
        if env["OFFSET"] == "0":
            backlog[:] = cluster.entries
        if entries := backlog[int(env["OFFSET"]) :][:page]:
            return Completed(0, "\n".join(entries).encode(), b"")
        await asyncio.sleep(timeout_s)
        raise NoResponse("timeout")

    cluster.run = hang_after_the_backlog
    assert run(cluster, LOG, KILL).failed == ("recovered",)


def test_new_writes_do_not_hide_that_all_registers_were_lost(run):
    cluster = Cluster()
    cluster.on_heal = cluster.registers.clear
    cluster.hook = lambda _, operation: REFUSED if operation == "read" and not cluster.registers else None
    assert run(cluster, REGISTER.replace("= 10", "= 1000"), KILL).failed == ("linearizable",)


def test_client_that_ignores_the_key_is_not_the_systems_fault(run):
    cluster = Cluster()
    perform = cluster.perform
    cluster.perform = lambda operation, env: perform(operation, env | {"KEY": "only"})
    result = run(cluster)
    assert (result.verdict, "ignore the key" in result.reasons[0]) == ("unknown", True)


def test_setup_succeeds_once_before_the_system_must_be_ready(run):
    calls = []
    cluster = Cluster(lambda *call: calls.append(call) or (REFUSED if len(calls) == 1 else None))
    assert run(cluster, SET, KILL, system=', setup = "setup"').verdict == "pass"
    assert [call for call in calls if call[1] == "setup"] == calls[:2] == [(IDS[0], "setup")] * 2


def test_every_key_is_read_at_every_member(run, tmp_path):
    run(Cluster())
    ops = history(tmp_path)
    last_write = max(position for position, op in enumerate(ops) if op["f"] != "read")
    assert {(op["key"], op["node"]) for op in ops[last_write + 1 :]} == {(op["key"], id) for op in ops for id in IDS}


def test_error_output_is_kept_with_its_operation(run, tmp_path):
    result = run(Cluster(once("append", Completed(0, b"", b"warning: not synced\n"))), SET)
    assert [op["stderr"] for op in history(tmp_path) if op["stderr"]] == ["warning: not synced"]
    assert "ok (stderr: warning: not synced)" in claim_of(result, "no-lost-elements").evidence[0]


@pytest.mark.parametrize(
    ("before", "command", "after", "text"),
    [
        ("pass", 'test "$HISTORY" = "$RUN_DIRECTORY/history-clients.jsonl" && echo fine', "pass", "passed: fine"),
        ("unknown", "true", "unknown", "passed"),
        ("pass", "echo first; echo 3 lost; exit 1", "fail", "failed: 3 lost"),
        ("pass", "echo 'ImportError: no yaml'; exit 1", "unknown", "exited with 1"),
        ("pass", "python3 -Sc 'print(1); {}[0]'", "unknown", "crashed"),
        ("pass", "python3 -Sc 'assert 0, 42'", "fail", "AssertionError: 42"),
        ("pass", "./missing", "unknown", "exited with 127"),
        ("fail", "exit 6", "fail", "exited with 6"),
        ("pass", "yes", "unknown", "did not finish"),
    ],
)
async def test_check_command_can_only_worsen_the_verdict(tmp_path, monkeypatch, before, command, after, text):
    monkeypatch.setattr(check_command, "TIMEOUT_S", 0.2 if command == "yes" else 30)
    status = {"pass": "held", "fail": "violated", "unknown": "undecided"}[before]
    result = RunResult("own", "", (), (), {}, {}, "").with_claims([Claim("other", "safety", status, "")])
    result = await check_command.apply_check(result, command, tmp_path, tmp_path)
    assert result.verdict == after
    assert text in claim_of(result, "check").summary


@pytest.mark.parametrize(
    ("state", "volume", "verdict"),
    [("running", "ready", "fail"), ("stopped", "ready", "unknown"), ("running", "missing", "unknown")],
)
def test_member_is_not_blamed_if_its_node_stopped_it_or_lost_its_files(run, state, volume, verdict):
    class Down(Cluster):
        async def request(self, replica, path, **options):
            response = await super().request(replica, path, **options)
            if self.is_healed and "allocations" in response.document:
                response.document["allocations"][1] |= {"ready": False, "state": state}
            if self.is_healed and "volumes" in response.document:
                response.document["volumes"][0] |= {"state": volume}
            return response

    assert run(Down(), SET, KILL).verdict == verdict


@pytest.mark.parametrize(
    ("name", "members", "verdict"),
    [
        ("ui1-f1", ("c1/db.0",), "unknown"),
        ("ui1-f1", ("c1/db.0", "c1/db.1"), "unknown"),
        ("ui1-f1", ("a1", "c1/db.1"), "unknown"),
        ("ui1-f1", ("a1", "a2"), "unknown"),
        ("c1-f1", ("c1/db.0",), "fail"),
        ("ui1-f1", ("other/db.0",), "fail"),
        ("ui1-f1", ("other/db.0", "a1"), "fail"),
        ("ui1-f1", ("other/db.0", "c1/db.0"), "fail"),
    ],
)
def test_system_is_not_blamed_after_a_fault_that_is_not_in_the_scenario(run, tmp_path, name, members, verdict):
    if len(members) == 1:
        fault = LeasedFault(name, 1000, processes=ProcessFault("kill", members))
    else:
        fault = LeasedFault(name, 1000, network=NetworkFault((members,), LinkEffect(cut=True), {}))
    cluster = after_heal("all", EMPTY)
    hold = cluster.hold

    async def inject_both(*arguments):
        packets = AsyncMock(**{"counters.return_value": {}})
        await FaultTable(packets, AsyncMock, cluster.tracer.emit).put("1", fault)
        await hold(*arguments)

    cluster.hold = inject_both
    result = run(cluster, SET, KILL)
    assert result.verdict == verdict
    assert asyncio.run(check_command.apply_check(result, "false", tmp_path, tmp_path)).verdict == verdict


@pytest.mark.parametrize(("link", "verdict"), [(("a1", "a2"), "unknown"), (("a1", "other/db.0"), "pass")])
def test_earlier_fault_counts_only_if_it_is_between_nodes(run, link, verdict):
    cluster = Cluster()
    control_links, workload_faults = {}, [WorkloadFault("ui1-f1", "network", (link,))]
    cluster.active = AsyncMock(side_effect=[control_links, workload_faults])
    result = run(cluster, SET, KILL)
    assert result.verdict == verdict
    assert verdict == "pass" or "(ui1-f1) was active at the start" in result.reasons[0]


@pytest.mark.parametrize(
    ("before", "after", "verdict"),
    [(IDS, IDS, "pass"), (IDS, IDS[:1], "fail"), (IDS[1:], IDS[:1], "pass"), ((), (), "pass")],
    ids=["both again", "one hangs in its start", "failover", "workers"],
)
def test_member_without_a_check_must_open_a_port_again(run, before, after, verdict):
    cluster = Cluster()
    cluster.listens = lambda id: id in (after if cluster.is_healed else before)
    assert run(cluster, "", KILL).verdict == verdict


@pytest.mark.parametrize(("listens_at_s", "began_s"), [(40, 40), (1000, 60)])
def test_start_period_delays_the_faults_until_members_listen(run, listens_at_s, began_s):
    cluster, healed_s = Cluster(), []
    cluster.listens = lambda id: now_s() >= listens_at_s
    cluster.on_heal = lambda: healed_s.append(now_s())
    result = run(cluster, "", KILL, system=', start_period = "60s"')
    assert result.verdict == "pass"
    assert began_s < healed_s[0] < began_s + 2
    assert any("opened no port" in note for note in result.notes) == (listens_at_s > began_s)


@pytest.mark.parametrize(
    ("target", "listens", "verdict"),
    [("job:*/0", False, "pass"), ("job:*/0", True, "fail"), ("job:db/0", False, "fail")],
)
@pytest.mark.parametrize("image_check", [None, AsyncMock(return_value="")])
def test_pattern_does_not_make_a_server_of_a_one_off_task(run, tmp_path, target, listens, verdict, image_check):
    (tmp_path / "db.yaml").write_text("name: db\nrestartPolicy: Never\ncommand: [db]")
    cluster = Cluster()
    cluster.listens = lambda id: listens
    cluster.probe = image_check

    async def impair(*arguments):
        cluster.killed = {IDS[0]}  # the evidence of the fake's `heal`

    cluster.impair = impair
    cluster.on_heal = lambda: cluster.trace_exit(reason="exited", code=0)
    assert run(cluster, "", KILL.replace("kill", "isolate").replace("job:db/1", target)).verdict == verdict


@pytest.mark.parametrize(
    ("result", "verdict"), [("", "pass"), ("refused", "fail"), (ChaosError("no agent", hint="wait"), "unknown")]
)
def test_new_run_of_the_probe_decides_instead_of_its_old_result_or_a_port(run, result, verdict):
    cluster = Cluster()
    cluster.listens = lambda id: not cluster.is_healed
    cluster.probe = AsyncMock(side_effect=itertools.repeat(result))
    assert run(cluster, "", KILL).verdict == verdict


@pytest.mark.parametrize(("fields", "verdict"), [("docker_names: {project: p, service: db}", "pass"), ("", "fail")])
def test_only_a_compose_service_recovers_before_its_next_regular_probe(run, tmp_path, fields, verdict):
    class StaysUnready(Cluster):
        async def request(self, *arguments, **options):
            response = await super().request(*arguments, **options)
            if "allocations" in response.document:
                response.document["allocations"][1]["ready"] = not self.is_healed
            return response

    (tmp_path / "db.yaml").write_text(f"name: db\nreplicas: 2\ncommand: [db]\n{fields}")
    cluster = StaysUnready()
    cluster.probe = AsyncMock(return_value="")
    assert run(cluster, "", KILL).verdict == verdict


def test_exports_are_about_the_system_and_its_faults(run, tmp_path):
    result = run(Cluster(), REGISTER, KILL)
    assert [op["f"] for op in history(tmp_path) if op["process"] == "nemesis"] == ["start", "start", "stop", "stop"]
    for name in ("history.jsonl", "history.edn"):
        assert check_history(read_history(tmp_path / name, "register"), "register") == result.history
    assert result.sometimes["write-during-fault"]
    assert not result.sometimes["role-changed"]
    assert "leader-changed" not in result.sometimes
    write_run_junit(result, tmp_path / "junit.xml")
    assert "skerry/" not in (tmp_path / "junit.xml").read_text()


CUSTOM = """model = "custom"
    custom.cas = {run = "echo", value = {id = {unique = true}, to = {one_of = ["ann"]}, n = [{between = [3, 3]}]}}
    custom.audit = {run = "all", read_only = true}
    custom.close = {run = "close", weight = 0, final = true}
    [expect]
    check = "true"
"""


@pytest.mark.parametrize("table", [LOCK, LOCK + '\nuse = "use"', QUEUE])
def test_correct_lock_or_queue_passes_although_an_allocation_is_killed(run, table):
    result = run(Services(), table, KILL)
    assert result.verdict == "pass", result.reasons


LATE_KILL = KILL.replace("100ms", "400ms")
OPERATIONS = [
    (SET, "append"),
    (SET, "all"),
    (REGISTER, "read"),
    (REGISTER, "cas"),
    (LOG, "poll"),
    (LOCK, "renew"),
    (QUEUE, "append"),
    (CUSTOM, "echo"),
]


@pytest.mark.parametrize(
    ("before", "after", "status"),
    [(0, 0.8, "violated"), pytest.param(0, 0.55, "violated", marks=pytest.mark.slow), (0.4, 0.4, "held")],
)
@pytest.mark.parametrize(("table", "operation"), OPERATIONS, ids=[operation for _, operation in OPERATIONS])
@pytest.mark.slow_combinations
def test_operation_must_succeed_about_as_often_as_before(run, table, operation, before, after, status):
    def refuse_some(*call):
        share = after if cluster.is_healed else before
        return REFUSED if call == (IDS[1], operation) and rng.random() < share else None

    cluster, rng = Services(refuse_some), Random(1)
    claim = claim_of(run(cluster, table, LATE_KILL, duration="600ms"), "recovered")
    assert claim.status == status, claim.summary


@pytest.mark.slow
def test_system_that_works_only_in_bursts_has_not_recovered(run):
    cluster = Cluster(lambda _, f: REFUSED if f == "append" and cluster.is_healed and now_s() % 0.6 < 0.4 else None)
    assert run(cluster, SET, KILL, duration="2s").failed == ("recovered",)


def test_success_rate_may_stay_low_until_just_before_the_deadline(run):
    def refuse_most(_, operation):
        return REFUSED if operation == "append" and cluster.is_healed and now_s() < 5 and rng.random() < 0.7 else None

    cluster, rng = Cluster(refuse_most), Random(1)
    assert run(cluster, SET, KILL).reasons == ()


def test_member_that_serves_no_read_neither_recovers_nor_converges(run):
    result = run(after_heal("all", REFUSED, IDS[1:]), SET, KILL)
    assert result.failed == ("recovered", "converged")
    assert "the final read of k0 fails in db.1" in result.reasons[1]


@pytest.mark.parametrize("operation", ["ready", "append"])
@pytest.mark.parametrize(
    ("response", "logged", "until_s", "stall", "verdict"),
    [
        ("LOADING", "", 15, 0, "pass"),
        ("LOADING", "", 1000, 0, "unknown"),
        ("error while loading the index", "", 1000, 0, "fail"),
        ("cannot write during recovery", "", 1000, 0, "fail"),
        ("no", "applied {} of 90000 entries", 1000, 0, "unknown"),
        ("LOADING", "", 1000, 0.85, "unknown"),
        ("no", "replayed {} entries", 15, 0, "pass"),
        ("no", "replayed {} entries", 1000, 0, "unknown"),
        ("no", "recovery failed {} times", 15, 0, "fail"),
        ("no", "recovery failed {} times", 1000, 0.85, "fail"),
    ],
)
@pytest.mark.slow_combinations
def test_only_progress_extends_the_recovery(run, operation, response, logged, until_s, stall, verdict):
    def refuse(_, called):
        if called != operation or not cluster.is_healed or now_s() > until_s:
            return None
        cluster.log.append({"stream": "stdout", "text": logged.format(len(cluster.log)), "t": 1000 + now_s()})
        return Completed(111, response.encode(), b"")

    cluster = Cluster(refuse)
    assert run(cluster, SET, KILL, stall=stall).verdict == verdict


@pytest.mark.parametrize("members", [IDS, IDS[1:]])
@pytest.mark.parametrize(
    ("limit", "stops_s", "verdict"), [("4s", 1000, "unknown"), ("90s", 1000, "pass"), ("9s", 2, "fail")]
)
@pytest.mark.slow_combinations
def test_system_that_is_still_converging_at_its_limit_is_undecided(run, members, limit, stops_s, verdict):
    def lag(member, operation):
        visible = cluster.entries[: int(4 * min(now_s(), stops_s))]
        return Completed(0, " ".join(visible).encode(), b"") if operation == "all" and member in members else None

    cluster = Cluster(lag)
    assert run(cluster, SET, KILL, system=f', converge_timeout = "{limit}"').verdict == verdict


def test_usual_answer_of_a_standby_does_not_excuse_a_stuck_primary(run):
    def refuse(member, operation):
        if (member, operation) == (IDS[1], "append"):
            return Completed(111, b"the standby is replaying", b"")
        return REFUSED if operation == "append" and cluster.is_healed else None

    cluster = Cluster(refuse)
    assert run(cluster, SET, KILL).failed == ("recovered",)


def test_write_is_not_lost_while_the_log_shows_a_restore(run):
    def restore(member, operation):
        cluster.log.append({"stream": "stdout", "text": f"restored {len(cluster.log)} pages", "t": 1000 + now_s()})

    def lose_a_write():
        cluster.entries.pop(0)
        cluster.hook = restore

    cluster = Cluster()
    cluster.on_heal = lose_a_write
    assert "still making progress" in claim_of(run(cluster, SET, KILL), "no-lost-elements").summary


def test_contention_for_a_lock_is_no_outage(run):
    result = run(Services(), LOCK, per="job:db/0")
    assert (result.verdict, result.history.counts["fail"] > 10) == ("pass", True)
    assert (result.metrics["client_availability_pct"], result.metrics["client_unavailable_ms"]) == (100, 0)


def test_lease_that_ends_early_fails(run):
    cluster = Services()
    cluster.lease_s = 0.005
    assert run(cluster, LOCK).failed == ("mutual-exclusion",)


@pytest.mark.parametrize(
    ("table", "operation", "members", "outcome", "failed"),
    [
        (LOCK, "acquire", IDS, REFUSED, ("recovered",)),
        (LOCK, "acquire", IDS[1:], "hang", ("recovered",)),
        (LOCK, "acquire", IDS, Completed(127, b"", b""), ()),
        (QUEUE, "pop", IDS, EMPTY, ("message-delivery", "recovered")),
        (QUEUE, "pop", IDS[1:], EMPTY, ("recovered",)),
        (QUEUE, "pop", IDS, REFUSED, ("recovered", "converged")),
        (CUSTOM, "echo", IDS, REFUSED, ("recovered",)),
        (CUSTOM, "echo", IDS, Completed(0, b"[" * 99 + b"]" * 99, b""), ()),
    ],
)
@pytest.mark.slow_except("*-acquire-*", "*-echo-*")
def test_generated_operation_that_stays_broken_cannot_pass(run, table, operation, members, outcome, failed):
    cluster = Services(
        lambda member, f: outcome if cluster.is_healed and f == operation and member in members else None
    )
    result = run(cluster, table, KILL)
    assert (result.verdict, result.failed) == ("fail" if failed else "unknown", failed), result.reasons


class SessionLock(Services):
    """A lock that is freed when its holder's program ends. The resource has no fencing."""

    lease_s, owner = 100, None

    @contextlib.asynccontextmanager
    async def open(self, allocation, command, env=None):
        async def readline():
            op = program.op
            if (result := self.hook(allocation, op["f"])) == "hang":
                await asyncio.Event().wait()
            if result == "close":
                self.holder = ""
                await asyncio.sleep(0.04)
            if result == "revoke":
                self.holder = ""
            done = self.perform(op["f"], {"VALUE": str(op["value"])}) if op["f"] != "use" else EMPTY
            if op["f"] == "use":
                op["value"], self.resource = self.resource or None, op["value"]
            if op["f"] == "acquire" and not done.code:
                self.owner = program
            outcome = "info" if result == "close" else "fail" if done.code else "ok"
            return json.dumps(op | {"type": outcome}).encode()

        async with super().open(allocation, command, env) as program:
            program.readline = readline
            yield program
        if self.owner is program:
            self.holder = ""


@pytest.mark.parametrize(
    ("event", "operation", "setting", "verdict"),
    [
        ("hang", "renew", "", "unknown"),
        ("hang", "use", "", "unknown"),
        ("hang", "use", "ephemeral = true", "pass"),
        ("close", "renew", "ephemeral = true", "pass"),
        ("hang", "renew", "ephemeral = false", "fail"),
        ("revoke", "renew", "ephemeral = true", "fail"),
        ("revoke", "renew", "", "fail"),
    ],
)
def test_lock_that_ends_with_its_connection_is_not_accused(run, event, operation, setting, verdict):
    table = f'model = "lock"\nprogram = "client"\noperations = ["{operation}"]\nlease = "1s"\n{setting}'
    result = run(SessionLock(once(operation, event, after=12)), table)
    assert result.verdict == verdict, result.reasons


def test_paused_holder_outlives_the_timeout_and_shows_missing_fencing(run):
    class Unfenced(Services):
        paused_until_s = 0

        async def hold(self, fault, allocations, effect, scope):
            self.paused_until_s = now_s() + 0.3

        async def heal(self, fault):
            return Evidence({IDS[1]: 1})

        async def run(self, allocation, command, env=None, stdin=b"", timeout_s=10.0):
            if command[2] != "use":
                return await super().run(allocation, command, env)
            delay_s, self.paused_until_s = self.paused_until_s - now_s(), 0
            await asyncio.wait_for(asyncio.sleep(delay_s), timeout_s)
            previous, self.resource = self.resource, env["VALUE"]
            return Completed(0, previous.encode(), b"")

    pause = KILL.replace("kill", "pause").replace("150ms", "300ms")
    assert run(Unfenced(), LOCK + '\nuse = "use"', pause, duration="500ms").failed == ("mutual-exclusion",)


@pytest.mark.parametrize("table", [LOCK, QUEUE, CUSTOM], ids=["lock", "queue", "custom"])
@pytest.mark.parametrize(("field", "verdict"), [("removes", "pass"), ("exits", "fail")])
def test_generated_clients_leave_with_a_removed_member(run, table, field, verdict):
    class Administered(AdminCluster, Services):
        pass

    cluster = Administered(lambda member, f: REFUSED if cluster.started and member == IDS[0] and f != "ready" else None)
    result = run(cluster, table, command_step("remove 0 0", **{field: "job:db/0"}))
    assert result.verdict == verdict, result.reasons


@pytest.mark.parametrize("table", [LOCK, QUEUE, CUSTOM], ids=["lock", "queue", "custom"])
def test_generated_clients_move_to_an_added_member(run, monkeypatch, tmp_path, table):
    async def replace_member(self, file, others, report):
        self.expect_exits(IDS[:1], for_good=True)
        assert not self._pool.add(IDS[1:])
        report(Outcome("apply", "ok", "finished"))

    monkeypatch.setattr(experiment.Changes, "apply", replace_member)
    result = run(Services(), table, '[[at]]\nt = "100ms"\nfault = "apply"\nfile = "db.yaml"', per="job:db/0")
    assert result.verdict == "pass", result.reasons
    assert history(tmp_path)[-1]["node"] == IDS[1]


def test_duplicate_after_a_usual_redelivery_time_is_found(run):
    cluster = Services()
    cluster.on_heal = lambda: asyncio.get_running_loop().call_later(30, cluster.entries.append, "1")
    assert run(cluster, QUEUE, KILL).failed == ("message-delivery",)


def test_drain_waits_for_a_redelivery(run):
    cluster = Services()
    cluster.on_heal = lambda: asyncio.get_running_loop().call_later(4, cluster.entries.append, cluster.entries.pop())
    assert run(cluster, QUEUE + '\nsettle = "0s"', KILL).verdict == "pass"


def test_consumer_error_on_an_empty_queue_is_not_a_violation(run):
    cluster = Services(lambda _, operation: REFUSED if operation == "pop" and not cluster.entries else None)
    result = run(cluster, QUEUE)
    assert result.verdict == "unknown"
    assert "no dequeue found the queue empty" in result.reasons[0]


@pytest.mark.parametrize(
    ("route", "has_several_keys"),
    [
        (lambda operation, key: key, True),
        (lambda operation, key: "jobs", False),
        (lambda operation, key: "k0" if operation == "append" else key, False),
        (lambda operation, key: key if operation == "append" else "k0", False),
        (lambda operation, key: key if key == "k0" or operation == "append" else None, False),
    ],
    ids=["keys", "ignored", "ignored-by-enqueue", "ignored-by-dequeue", "only-k0-exists"],
)
@pytest.mark.slow_except("keys", "only-k0-exists")
def test_queue_with_ack_passes_despite_lost_responses(run, tmp_path, route, has_several_keys):
    result = run(Broker(once("ack", REFUSED, after=15), route), ACKED, KILL)
    assert result.verdict == "pass", result.reasons
    assert (len({op["key"] for op in history(tmp_path) if op["f"] == "enqueue"}) > 1) == has_several_keys


@pytest.mark.parametrize(
    ("operation", "queue", "claim"),
    [
        ("append", "nowhere", "message-delivery"),
        ("append", "k1", "message-delivery"),
        ("append", None, "recovered"),
        ("pop", None, "converged"),
    ],
)
@pytest.mark.slow_except("append-nowhere-message-delivery", "pop-None-converged")
def test_queue_with_one_broken_key_fails(run, operation, queue, claim):
    cluster = Broker(route=lambda f, key: queue if cluster.is_healed and (f, key) == (operation, "k2") else key)
    assert claim in run(cluster, ACKED, KILL).failed


def test_queue_with_one_key_that_mostly_fails_has_not_recovered(run):
    def route(operation, key):
        return None if cluster.is_healed and (operation, key) == ("append", "k2") and rng.random() < 0.8 else key

    cluster, rng = Broker(route=route), Random(1)
    assert run(cluster, ACKED, KILL).failed == ("recovered",)


@pytest.mark.parametrize(("idle", "is_recovered"), [(IDS[1:], True), (IDS, False)])
def test_declared_standby_may_receive_nothing_if_another_consumer_does(run, idle, is_recovered):
    cluster = Services(lambda member, f: EMPTY if cluster.is_healed and f == "pop" and member in idle else None)
    assert (claim_of(run(cluster, QUEUE + "\nstandbys = 2", KILL), "recovered").status == "held") == is_recovered


@pytest.mark.parametrize("refusal", [REFUSED, "hang"])
def test_queue_may_fail_over_to_a_member_that_refused_before(run, refusal):
    cluster = Services(lambda member, f: refusal if f == "pop" and member == IDS[cluster.is_healed] else None)
    result = run(cluster, QUEUE, KILL)
    assert result.verdict == "pass", result.reasons


@pytest.mark.parametrize("refusal", [REFUSED, UNKNOWN])
@pytest.mark.slow_except("refusal0")
def test_queue_that_always_refuses_some_requests_passes(run, refusal):
    rng = Random(1)
    result = run(Broker(lambda _, f: refusal if f in ("append", "pop") and rng.random() < 0.25 else None), ACKED, KILL)
    assert result.verdict == "pass", result.reasons


@pytest.mark.slow
def test_consumer_whose_acks_keep_failing_has_not_recovered(run):
    cluster = Broker(lambda member, f: REFUSED if cluster.is_healed and (member, f) == (IDS[1], "ack") else None)
    assert "recovered" in run(cluster, ACKED, KILL).failed


@pytest.mark.parametrize(
    ("done", "outcome"),
    [
        (Completed(0, b"1", b"READONLY"), "info"),
        (Completed(137, b"", b"READONLY"), "info"),
        (Completed(1, b"", b"READONLY"), "fail"),
        (Completed(0, b"READONLY", b"READONLY"), "fail"),
    ],
)
def test_fail_on_does_not_overrule_a_command_that_may_have_retried(run, tmp_path, done, outcome):
    run(Cluster(once("append", done)), SET)
    assert [op["type"] for op in history(tmp_path) if "READONLY" in op.get("error", "")] == [outcome]


def test_custom_operations_record_arguments_and_results(run, tmp_path):
    result = run(Services(), CUSTOM, KILL)
    assert result.verdict == "pass", result.reasons
    ops = history(tmp_path)
    assert next(op["value"] for op in ops if op["type"] == "ok" and op["f"] == "cas")[1] == "ann"
    assert ops[0]["value"] == {"id": 1, "to": "ann", "n": [3]}
    assert [op for op in ops if op["f"] == "close"] == ops[-4:]
    assert asyncio.run(check_command.apply_check(result, "false", tmp_path, tmp_path)).verdict == "fail"


def test_check_reports_no_violation_without_the_final_operations(run, tmp_path):
    result = run(Services(always("close", REFUSED)), CUSTOM)
    assert asyncio.run(check_command.apply_check(result, "false", tmp_path, tmp_path)).verdict == "unknown"


class UniqueIds(Model):
    claim = "unique-ids"
    writes = returning_writes = ("allocate",)
    reads = ()
    result_type = int

    def validate(self, call):
        pass

    def check(self, calls):
        ids = [call.completion.value for call in calls if call.outcome == "ok"]
        return KeyVerdict(len(set(ids)) == len(ids), {"checked": len(ids)}, "An ID was allocated twice.")

    def describe_pass(self, counts):
        return "All IDs are unique."


class UniqueIdGenerator(Generator):
    has_ending = True

    def next_step(self, process, now_s):
        return pool.Step("allocate")

    async def finish(self, wait):
        outcome = await self.pool.probe_once(self.pool.processes[0], pool.Step("allocate"), wait)
        return Ending(wait.claim("converged", "asked for a last ID", is_met=outcome.type == "ok"))


@pytest.mark.parametrize(
    ("behaviour", "failed"), [("correct", ()), ("repeats", ("unique-ids",)), ("refuses", ("recovered", "converged"))]
)
def test_new_model_needs_only_its_checker_and_generator(run, monkeypatch, behaviour, failed):
    monkeypatch.setitem(MODELS, "ids", UniqueIds)
    monkeypatch.setitem(GENERATORS, "ids", UniqueIdGenerator)
    cluster, ids = Cluster(), itertools.count(1)

    async def readline(program):
        outcome = "fail" if behaviour == "refuses" and cluster.is_healed else "ok"
        value = 1 if behaviour == "repeats" and cluster.is_healed else next(ids)
        return json.dumps(program.op | {"type": outcome, "value": value}).encode()

    monkeypatch.setattr(Program, "readline", readline)
    result = run(cluster, 'model = "ids"\nprogram = "client"', KILL)
    assert (result.verdict, result.failed) == ("fail" if failed else "pass", failed), result.reasons
    assert claim_of(result, "converged").summary == "asked for a last ID"


def test_violated_claims_have_a_moment_and_a_member(run):
    cluster = Cluster(once("read", Completed(0, b"99999", b""), after=60))
    result = run(cluster, REGISTER, KILL + '[expect.budget]\n"client_availability_pct.db.1" = 100')
    history_claim, budget = (claim for claim in result.claims if claim.status == "violated")
    assert history_claim.member in ("db.0", "db.1")
    assert budget.member == "db.1"
    assert all(result.started_s <= claim.at_s <= result.ended_s for claim in (history_claim, budget))


def test_member_in_backoff_is_not_called_running(run):
    cluster = Cluster()
    cluster.backing_off = lambda id: cluster.is_healed and id == IDS[1]
    claim = claim_of(run(cluster, SET, KILL), "recovered")
    assert "db.1 has exited and waits for its restart" in claim.summary
    assert claim.member == "db.1"


def test_check_does_not_take_a_fault_for_an_unknown_outcome(run, tmp_path):
    result = run(Cluster(), REGISTER, KILL)
    command = 'grep -q invoke "$HISTORY" && ! grep nemesis "$HISTORY"'
    assert asyncio.run(check_command.apply_check(result, command, tmp_path, tmp_path)).verdict == "pass"


def test_divergence_shows_who_wrote_the_missing_elements(run):
    result = run(after_heal("all", EMPTY, IDS[1:]), SET, KILL)
    evidence = claim_of(result, "converged").evidence
    assert claim_of(result, "converged").member == "db.1"
    assert 0 < len(evidence) < len(result.history.affected)
    assert all(" s | db." in line and " | add " in line for line in evidence)


def test_crash_evidence_omits_blank_lines(run):
    cluster = exiting(reason="exited", code=3)
    cluster.log.append({"stream": "stdout", "text": "", "t": 1.0})
    assert claim_of(run(cluster, SET, KILL), "no-crash").evidence[:-1] == ("log: hello",)


@pytest.mark.parametrize(
    ("behaviour", "violated"), [("correct", []), ("lags", []), ("loses", ["isolation"]), ("read-only", ["recovered"])]
)
@pytest.mark.slow_except("correct-violated0", "read-only-violated3")
def test_transactions_may_abort_but_must_last_and_work_again(run, monkeypatch, behaviour, violated):
    cluster, lists, rng = Cluster(), defaultdict(list), Random(0)

    async def readline(program):
        op = program.op
        is_write = any(function == "append" for function, _, _ in op["value"])
        if is_write and (rng.random() < 0.3 or (behaviour == "read-only" and cluster.is_healed)):
            return json.dumps(op | {"type": "fail"}).encode()
        if behaviour == "loses" and cluster.is_healed:
            lists["k0"].clear()
        snapshot_s = now_s() - (1 if behaviour == "lags" and not is_write else 0)
        for step in op["value"]:
            if step[0] == "append":
                lists[step[1]].append((now_s(), step[2]))
            else:
                step[2] = [element for at_s, element in lists[step[1]] if at_s <= snapshot_s] or None
        return json.dumps(op | {"type": "ok"}).encode()

    monkeypatch.setattr(Program, "readline", readline)
    result = run(cluster, 'model = "list-append"\nprogram = "client"\nisolation = "serializable"', KILL)
    assert [claim.name for claim in result.claims if claim.status == "violated"] == violated
    assert result.verdict == ("fail" if violated else "pass"), result.reasons


@pytest.mark.parametrize(("logged", "verdict"), [("No space left on device", "unknown"), ("bad index", "fail")])
def test_exit_for_lack_of_space_on_a_loop_disk_is_not_blamed_on_the_system(run, logged, verdict):
    """A refused preallocation leaves the disk empty, so the node never sees it full."""

    def exit_later():
        cluster.log = [*cluster.log, {"stream": "stderr", "text": logged, "t": 1000 + now_s()}]
        cluster.trace_exit(reason="exited", code=1)

    cluster = ClusterWithDisks()
    cluster.on_heal = lambda: asyncio.get_running_loop().call_later(1, exit_later)
    assert run(cluster, "", KILL.replace("kill", "power"), duration="3s").verdict == verdict


@pytest.mark.parametrize(("is_stale", "verdict"), [(True, "unknown"), (False, "fail")])
def test_system_is_not_blamed_while_the_agent_of_a_member_is_dead(run, is_stale, verdict):
    async def allocations():
        members = await Cluster.allocations(cluster)
        return [msgspec.structs.replace(member, is_stale=is_stale and cluster.is_healed) for member in members]

    cluster = Cluster()
    cluster.allocations = allocations
    cluster.on_heal = lambda: setattr(cluster, "hook", always("append", REFUSED))
    assert run(cluster, SET, KILL).verdict == verdict


def test_saved_evidence_has_no_secret_and_no_environment(run, tmp_path):
    (tmp_path / "db.yaml").write_text("name: db\nreplicas: 2\ncommand: [db]\nenv: {KEY: from-the-job-file}")
    cluster = ClusterWithDisks()
    cluster.proof = DiskProof("lost", damaged={"/data/swordfish": "became empty"})
    cluster.on_heal = partial(log_lines, cluster, "key=swordfish")
    with hiding(["swordfish"]):
        result = run(cluster, SET, KILL.replace("kill", "power"), system=', crash_patterns = ["swordfish"]')
    saved = (tmp_path / "evidence.json").read_text()
    assert (result.failed, json.loads(saved)["has_secrets"]) == (("no-crash",), True)
    assert "swordfish" not in saved
    assert "from-the-job-file" not in saved

"""Whole runs of a scenario with a system, against a fake cluster whose workloads are an in-memory store."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import defaultdict
from random import Random

import pytest

from chaos.backends.protocols import Allocation, ApiResponse, Completed, Evidence, LiveBackend, NoResponse, NotSent
from chaos.faults.links import LinkMatrix
from chaos.scenario.results import RunResult
from chaos.scenario.runner import Run, evaluate_run
from chaos.scenario.schema import parse_scenario
from chaos.system import check_command, clients
from chaos.trace.reader import read_trace
from cluster.runtime.clock import SystemClock
from cluster.telemetry.trace import file_tracer

IDS = ("c1/db.0", "c1/db.1")
REGISTER = 'model = "register"\nread = "read"\nwrite = "write"\ncas = "cas"\noperations_per_key = 10'
SET = 'model = "set"\nread = "all"\nadd = "append"\nfail_on = ["READONLY"]'
LOG = 'model = "log"\nread = "all"\nappend = "append"\npoll = "poll"'
PROGRAM = 'model = "register"\nprogram = "client"'
KILL = '[[at]]\nt = "100ms"\nfor = "150ms"\nfault = "kill"\ntarget = "job:db/1"\n'


class Cluster:
    """The API, links and workloads of a cluster. `hook(allocation, operation)` can replace an operation's result."""

    replicas = ("n1",)

    def __init__(self, hook=lambda allocation, operation: None):
        self.hook = hook
        self.writes = []
        self.registers = {}
        self.entries = []
        self.killed = set()
        self.attempts = defaultdict(int)
        self.programs = 0

    async def request(self, replica, path, *, body=None, timeout_s, method=""):
        if method:
            self.writes.append(path)
        allocation = {"node": "a1", "ready": True, "attempt": 0, "epoch": 1, "waiting": False, "previous": []}
        line = {"stream": "stdout", "text": "hello", "t": 1.0}
        document = {"available": True, "leader": "n1", "term": 1, "nodes": [{"id": "a1"}], "jobs": []}
        document |= {"allocations": [allocation | {"id": id} for id in IDS], "volumes": [{"name": "data"}]}
        document["state"] = "running"
        return ApiResponse(
            200, document | {"replicas": 2 if "/jobs/" in path else [], "lines": [line], "current": True}
        )

    async def matrix(self):
        return LinkMatrix([("a1", "n1")])

    async def allocations(self):
        states = {id: "exited" if id in self.killed else "running" for id in IDS}
        return [Allocation(id, "a1", self.attempts[id], f"10.0.0.{id[-1]}", state) for id, state in states.items()]

    async def wait_for_start(self, allocations):
        return {}

    def unreached(self, nodes):
        return []

    async def hold(self, fault, allocations, effect, scope):
        self.killed = set(allocations)

    async def heal(self, fault):
        killed, self.killed = self.killed, set()
        self.attempts.update(dict.fromkeys(killed, 1))
        return Evidence(dict.fromkeys(killed, 1))

    async def run(self, allocation, command, env=None, stdin=b"", timeout_s=10.0):
        if allocation in self.killed:
            raise NotSent("not running")
        operation = command[2]
        if (result := self.hook(allocation, operation)) == "hang":
            await asyncio.Event().wait()
        if isinstance(result, Exception):
            raise result
        return result or self.perform(operation, env or {})

    def perform(self, operation, env):
        if operation == "cas" and self.registers.get(env["KEY"]) != env["OLD"]:
            return Completed(111, b"", b"")
        if operation in ("write", "cas"):
            self.registers[env["KEY"]] = env["VALUE"]
        if operation == "append":
            self.entries.append(env["VALUE"])
        entries = self.entries[int(env["OFFSET"]) if operation == "poll" else 0 :]
        output = self.registers.get(env["KEY"], "") if operation == "read" else "\n".join(entries)
        return Completed(0, output.encode(), b"")

    @contextlib.asynccontextmanager
    async def open(self, allocation, command, env=None):
        if allocation in self.killed:
            raise NotSent("not running")
        self.programs += 1
        try:
            yield Program(self, allocation)
        finally:
            self.programs -= 1


class Program:
    code, stderr = 1, b"Traceback"

    def __init__(self, cluster, allocation):
        self.cluster, self.allocation = cluster, allocation

    async def write(self, data):
        self.op = json.loads(data)

    async def readline(self):
        op, registers = self.op, self.cluster.registers
        result = b"" if self.allocation in self.cluster.killed else self.cluster.hook(self.allocation, op["f"])
        if result == "hang":
            await asyncio.Event().wait()
        if result is not None:
            return result
        if op["f"] == "write":
            registers[op["key"]] = op["value"]
        return json.dumps(op | {"type": "ok", "value": registers.get(op["key"])}).encode() + b"\n"


def once(wanted, result, after=2):
    """Return a hook that replaces one result of an operation."""
    seen = []

    def hook(allocation, operation):
        seen.extend([operation] * (operation == wanted))
        return result if operation == wanted and len(seen) == after + 1 else None

    return hook


def always(wanted, result):
    return lambda allocation, operation: result if operation == wanted else None


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(clients, "FINAL_READ_TIMEOUT_S", 0)
    (tmp_path / "db.yaml").write_text("name: db\nreplicas: 2\ncommand: [db]")

    async def run(cluster, table=REGISTER, rest="", *, per="job:db", seed=0):
        text = f"""
            name = "own"
            seed = {seed}
            duration = "400ms"
            cluster = {{replicas = 1, agents = 1}}
            system = {{files = ["db.yaml"], ready = "ready", timeout = "200ms"}}
            [clients]
            per = "{per}"
            rate = "100/s"
            timeout = "50ms"
            {table}
            {rest}"""
        scenario = parse_scenario(text, str(tmp_path / "own.toml"))
        tracer = file_tracer("client", tmp_path / "trace", SystemClock(), incarnation="00000001", meta={})
        execution = Run(
            scenario, LiveBackend("proxy", cluster, cluster, None, tracer, workloads=cluster), "c1", Random(1)
        )
        try:
            await execution.execute()
        finally:
            tracer.close()
            assert cluster.writes[-2:] == ["/v1/jobs/c1/db/stop", "/v1/volumes/c1/data/remove"]
            assert not cluster.programs
            assert not cluster.killed
        execution.system.export(tmp_path)
        return evaluate_run(scenario, read_trace(tmp_path / "trace"), execution, "")

    return run


def history(directory):
    return [json.loads(line) for line in (directory / "history.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("table", [REGISTER, SET, LOG, PROGRAM])
async def test_correct_system_passes_although_an_allocation_is_killed(run, tmp_path, table):
    result = await run(Cluster(), table, KILL + "[expect.budget]\nclient_recovery_ms = 5000")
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
async def test_wrong_result_fails(run, table, operation, output, reason):
    result = await run(Cluster(once(operation, Completed(0, output, b""))), table)
    assert (result.verdict, result.reasons[0].partition(":")[0]) == ("fail", reason)
    assert result.history.operations


@pytest.mark.parametrize(("seed", "chosen"), [(1, IDS[0]), (2, IDS[1])])
async def test_seed_chooses_the_sample_in_which_clients_run(run, tmp_path, seed, chosen):
    await run(Cluster(), per="job:d*/any", seed=seed)
    assert {op["node"] for op in history(tmp_path)} == {chosen}


async def test_poller_that_misses_the_first_entry_fails(run):
    cluster = Cluster()
    perform = cluster.perform
    cluster.perform = lambda operation, env: perform(operation, env | {"OFFSET": int(env.get("OFFSET", 0)) + 1})
    result = await run(cluster, LOG)
    assert (result.verdict, "as the first entry" in result.reasons[0]) == ("fail", True)


async def test_huge_result_does_not_make_the_trace_unreadable(run):
    huge = Completed(0, b"123456789012345678\n" * 60_000, b"")
    assert (await run(Cluster(always("all", huge)), SET)).history.counts["unexpected"] == 1


async def test_crash_of_a_program_is_not_excused_by_a_later_kill(run):
    cluster = Cluster()
    crash = once("write", b"", after=0)
    cluster.hook = lambda allocation, operation: crash(allocation, operation) if allocation == IDS[1] else None
    result = await run(cluster, PROGRAM, KILL.replace('"100ms"', '"200ms"'))
    assert (result.verdict, "exited with 1: Traceback" in result.reasons[0]) == ("unknown", True)


async def test_final_read_covers_keys_that_are_no_longer_used(run):
    cluster = Cluster()
    cluster.hook = lambda _, operation: cluster.registers.pop("k0", None) and None if operation == "ready" else None
    assert (await run(cluster)).verdict == "fail"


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
async def test_only_a_certain_failure_is_a_fail(run, tmp_path, result, outcome):
    assert (await run(Cluster(once("append", result)), SET)).verdict == "pass"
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
        (REGISTER, always("ready", "hang"), "was not ready within 200ms of its deployment"),
        (REGISTER, once("read", Completed(0, b"\x1b[1mfoo", b"")), "printed no result of a read: ?[1mfoo"),
        (REGISTER, once("read", Completed(0, b"1 2", b"")), "printed no result"),
        (REGISTER, once("read", NoResponse("too much output")), "printed too much"),
        (REGISTER, once("write", Completed(127, b"", b"put: not found")), "put: not found"),
        (SET, always("append", "hang"), "no add succeeded"),
        (SET, always("all", Completed(1, b"", b"down")), "could not read the final state"),
        (LOG, always("poll", Completed(1, b"", b"down")), "no poll succeeded"),
        (LOG, lambda *call: Completed(0, b"", b"") if call == (IDS[1], "poll") else None, "an entry in c1/db.1"),
        (PROGRAM, once("write", b""), "exited with 1: Traceback"),
        (PROGRAM, once("write", b"debug\n"), "printed no valid response"),
        (PROGRAM, once("write", b'{"id": 0, "type": "ok"}\n'), "with the id 0"),
        (PROGRAM, once("read", b'{"id": 0, "type": "ok", "value": true}\n'), "printed no valid response"),
        (PROGRAM, always("write", "hang"), "no write succeeded"),
    ],
)
async def test_broken_client_or_system_is_unknown(run, table, hook, reason):
    result = await run(Cluster(hook), table)
    assert result.verdict == "unknown"
    assert reason in "\n".join(result.reasons)


async def test_system_that_does_not_recover_is_not_accused_of_losing_data(run):
    cluster = Cluster()
    answers = {"ready": Completed(1, b"", b"loading"), "all": Completed(0, b"", b"")}
    cluster.hook = lambda _, operation: answers.get(operation) if cluster.entries else None
    result = await run(cluster, SET)
    assert (result.verdict, "after the faults" in result.reasons[0]) == ("unknown", True)


async def test_history_has_a_limit(run, monkeypatch):
    monkeypatch.setattr(clients, "HISTORY_SIZE_MAX", 10)
    assert "the history grew too large" in (await run(Cluster(), SET)).reasons[0]


async def test_budgets_fail_for_a_client_that_never_recovers(run):
    cluster = Cluster()
    refused = Completed(111, b"", b"")
    cluster.hook = lambda id, operation: refused if operation == "append" and cluster.attempts[id] else None
    budgets = {"client_recovery_ms.db.1": 1, "client_unavailable_ms.db.1": 100, "client_availability_pct.db.1": 90}
    budgets |= {"client_availability_pct.db.0": 100, "client_unavailable_ms.db.7": 1}
    table = "\n".join(f"{name} = {limit}" for name, limit in budgets.items())
    result = await run(cluster, SET, f"{KILL}[expect.budget]\n{table}")
    assert result.verdict == "fail"
    named = [reason.split()[0].rstrip(":") for reason in result.reasons]
    assert sorted(named) == sorted(budgets.keys() - {"client_availability_pct.db.0"})


@pytest.mark.parametrize("moment", ["deployment", "fault", "removal"])
async def test_cancelled_run_removes_the_system(run, moment):
    cluster = Cluster()
    request = cluster.request

    async def cancelling(replica, path, **arguments):
        if path == {"deployment": "/v1/jobs/c1/db", "removal": "/v1/jobs/c1/db/stop"}.get(moment):
            cancel()
            await asyncio.sleep(0.01)
        return await request(replica, path, **arguments)

    def cancel():
        if not task.cancelling():
            task.cancel()

    cluster.request = cancelling
    cluster.hook = lambda *_: cancel() if moment == "fault" and cluster.killed else None
    task = asyncio.create_task(run(cluster, PROGRAM, KILL))
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize(("always_listed", "verdict"), [("[]", "pass"), ('["no-lost-elements"]', "fail")])
async def test_check_command_replaces_the_model_unless_both_are_expected(run, always_listed, verdict):
    cluster = Cluster(once("append", Completed(0, b"", b"")))
    assert (await run(cluster, SET, f'[expect]\ncheck = "true"\nalways = {always_listed}')).verdict == verdict


@pytest.mark.parametrize(
    ("before", "command", "after", "text"),
    [
        ("pass", 'test "$HISTORY" = "$RUN_DIRECTORY/history.jsonl" && echo fine', "pass", "passed: fine"),
        ("unknown", "true", "unknown", "passed"),
        ("pass", "echo first; echo 3 lost; exit 1", "fail", "failed: 3 lost"),
        ("pass", "./missing", "unknown", "exited with 127"),
        ("fail", "exit 6", "fail", "exited with 6"),
        ("pass", "yes", "unknown", "did not finish"),
    ],
)
async def test_check_command_can_only_worsen_the_verdict(tmp_path, monkeypatch, before, command, after, text):
    monkeypatch.setattr(check_command, "TIMEOUT_S", 0.2 if command == "yes" else 30)
    result = await check_command.apply_check(RunResult("own", before, (), (), {}, {}, ""), command, tmp_path, tmp_path)
    assert result.verdict == after
    assert text in "".join((*result.reasons, *result.notes))

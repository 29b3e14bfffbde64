from __future__ import annotations

import asyncio
import fcntl
import io
import json
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from chaos.checkers.base import Finding
from chaos.errors import ScenarioInvalid
from cluster.errors import NoQuorum, OutcomeUnknown
from scheduler.errors import JobFileError
from scheduler.model.responses.explain import Explanation
from scheduler.model.responses.jobs import FieldChange, JobDetail, JobHistory, JobWriteResponse
from scheduler.model.responses.logs import Line, LogPage
from scheduler.model.responses.profiles import SchedulerResponse
from scheduler.model.responses.status import StatusResponse
from scheduler.model.types import Exit
from skerry import startup
from skerry.__main__ import main
from skerry.cli import main as root
from skerry.cli.common import find_target, format_exit, print_findings
from skerry.cli.jobs.job import format_change, read_job_file
from skerry.cli.jobs.logs import _print_line, _read
from skerry.cli.jobs.wait import follow_submission
from skerry.cli.output import print_table
from skerry.errors import ApiError, DevError, JobFailed, NotComplete, NotPlaced, Unreachable, UsageError, exit_code
from tests.support.api_calls import fake_response
from tests.support.fakes.client import FakeClient


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (JobFailed("it failed"), 1),
        (UsageError("what"), 2),
        (ScenarioInvalid("no such fault"), 2),
        (NotPlaced("not in time"), 3),
        (NotComplete("not in time"), 3),
        (NoQuorum("no majority"), 4),
        (Unreachable("nobody"), 4),
        (ApiError({"code": "no-quorum", "detail": "x"}, 503), 4),
        (ApiError({"code": "missing-token", "detail": "x"}, 401), 5),
        (ApiError({"code": "anything", "detail": "x"}, 403), 5),
        (OutcomeUnknown("deadline"), 6),
        (ApiError({"code": "odd", "outcome": "unknown", "detail": "x"}, 504), 6),
        (ApiError({"code": "never-fits", "detail": "x"}, 422), 1),
    ],
)
def test_every_error_has_its_documented_exit_code(error, code):
    assert exit_code(error) == code


def test_an_error_with_json_output_is_one_object_on_standard_output(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert root.run(["status", "-o", "json"]) == 2
    printed = capsys.readouterr()
    answer = json.loads(printed.out)
    assert answer["v"] == 1
    assert answer["ok"] is False
    assert answer["error"]["code"] == "usage"
    assert "skerry dev" in answer["error"]["hint"]


@pytest.mark.parametrize("arguments", [["nonsense"], ["run"], ["status", "--nonsense"], ["dev", "--replicas", "x"]])
def test_a_wrong_command_line_is_a_usage_error(arguments, capsys):
    assert root.run(arguments) == 2
    assert "Error" in capsys.readouterr().err


def test_selected_profile_missing_on_the_replica_is_reported(monkeypatch, capsys):
    chosen = {"profile": "cool", "namespaces": {"a": "spread", "b": "cool", "c": "warm"}, "profiles": ["spread"]}
    monkeypatch.setattr(
        "skerry.cli.capacity.scheduler.call", lambda target, ask: fake_response(SchedulerResponse, chosen)
    )
    assert root.run(["scheduler", "show", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    assert "uses spread instead: cool, warm\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("setting", "said"),
    [("a9:agent.pool=batch", "there is no a9"), ("a1:agent.poool=batch", "agent.poool"), ("a1=x", "is not a setting")],
)
def test_setting_for_unknown_process_or_key_is_rejected(setting, said, tmp_path, capsys):
    assert root.run(["dev", "--detach", "--dir", str(tmp_path / "c"), "--set", setting]) != 0
    assert said in capsys.readouterr().err


@pytest.mark.parametrize("second", ["cpu=2", "cpu-"])
def test_duplicate_quota_argument_is_rejected(second, capsys):
    assert (
        root.run(["namespace", "set", "team", "cpu=1", second, "--address", "http://127.0.0.1:1", "--token", "x"]) == 2
    )
    assert "cpu is set more than once" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ('name = "x"\ncommnd = ["a"]\n', "commnd"),
        ('name = "x"\ncommand = ["a"]\n[resources]\nrequests = { cpu = "1x" }\n', "1x"),
        ("name = ", "TOML"),
    ],
)
def test_a_bad_job_file_is_refused_before_anything_is_sent(content, said, tmp_path, capsys):
    (tmp_path / "job.toml").write_text(content)
    assert root.run(["run", str(tmp_path / "job.toml"), "--address", "127.0.0.1:1", "--token", "t"]) == 1
    printed = capsys.readouterr()
    assert said in printed.err
    assert "[bad-job]" in printed.err


def test_a_wrong_amount_for_a_development_node_is_a_usage_error(tmp_path, capsys):
    assert root.run(["dev", "--dir", str(tmp_path / "c"), "--agent-cpu", "lots"]) == 2
    assert "--agent-cpu takes" in capsys.readouterr().err
    assert not (tmp_path / "c").exists()


def test_unexpected_exception_is_reported_as_a_bug(monkeypatch, capsys):
    def broken(*_: object, **__: object) -> None:
        raise RuntimeError("boom")

    monkeypatch.setattr(root.root, "main", broken)
    assert root.run([]) == 70
    assert "bug in Skerry" in capsys.readouterr().err


def test_help_loads_no_subcommand():
    code = "import sys; from skerry.cli.main import run; run(['--help']); print(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = set(ran.stdout.splitlines()[-1].split())
    assert "skerry.cli.main" in loaded
    assert not loaded & {module for module, _, _ in root.COMMANDS.values()}


def test_daemon_commands_load_no_daemon_before_they_run():
    code = "import sys, skerry.cli.main, skerry.cli.admin.daemons; print(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not set(ran.stdout.split()) & {"raft.core", "scheduler.state", "agents.agent", "skerry.gateway.server"}


def test_every_command_of_the_list_can_be_loaded():
    for name in root.COMMANDS:
        command = root.root.get_command(None, name)  # type: ignore[arg-type]
        assert command is not None
        assert command.help, f"{name} has no help"


def test_a_shadowed_package_is_refused_at_start(tmp_path, monkeypatch):
    foreign = tmp_path / "agents"
    foreign.mkdir()
    (foreign / "__init__.py").write_text("")
    ran = subprocess.run(
        [sys.executable, "-c", "from skerry import startup; print(startup.check_environment())"],
        capture_output=True,
        text=True,
        check=True,
        env={"PYTHONPATH": str(tmp_path)},
        cwd=tmp_path,
    )
    assert "'agents'" in ran.stdout
    assert str(foreign) in ran.stdout


def test_explain_lists_rejected_and_feasible_nodes(monkeypatch, capsys):
    answer = {
        "reason": "1 of 2 allocations run", "state": "running", "allocation": "default/web.0", "profile": "spread",
        "nearest": None, "replaced": [], "counts": {"nodes": 2},
        "nodes": [
            {"node": "a1", "filter": None, "need": None, "have": None},
            {"node": "a2", "filter": "memory", "need": 64 << 20, "have": 1 << 20},
        ],
        "scores": [{"node": "a1", "score": 49152, "of": 65536, "parts": {"cpu-free": 32768}}],
    }  # fmt: skip
    monkeypatch.setattr("skerry.cli.jobs.explain.call", lambda target, ask: fake_response(Explanation, answer))
    assert root.run(["explain", "web", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    assert capsys.readouterr().out == (
        "1 of 2 allocations run\n"
        "\n"
        "NODE  FILTER  NEED  HAVE\n"
        "a2    memory  64Mi  1Mi\n"
        "\n"
        "nodes that fit default/web.0 now, best first by profile spread:\n"
        "NODE  SCORE  PARTS\n"
        "a1    75.0%  cpu-free 50%\n"
    )


def test_explain_omits_nodes_for_a_job_without_replicas(monkeypatch, capsys):
    scores = [{"node": "a1", "score": 49152, "of": 65536, "parts": {"cpu-free": 32768}}]
    answer = {
        "reason": "0 of 0 allocations run", "state": "running", "allocation": None, "profile": "spread",
        "nearest": None, "nodes": [], "scores": scores,
    }  # fmt: skip
    monkeypatch.setattr("skerry.cli.jobs.explain.call", lambda target, ask: fake_response(Explanation, answer))
    assert root.run(["explain", "web", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    assert capsys.readouterr().out == "0 of 0 allocations run\n"


def test_skipped_run_is_not_shown_as_the_last_run(monkeypatch, capsys):
    answer = {
        "job": "default/web", "state": "running", "rollout": {"phase": "done"}, "allocations": [],
        "schedule": "* * * * *", "timeZone": "UTC", "last_run_ms": 60_000, "next_run_ms": 120_000,
    }  # fmt: skip
    monkeypatch.setattr("skerry.cli.jobs.job.call", lambda target, ask: fake_response(JobDetail, answer))
    assert root.run(["job", "show", "web", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    told = "runs at * * * * * (UTC), last due 1970-01-01T00:01:00+00:00, next 1970-01-01T00:02:00+00:00"
    assert told in capsys.readouterr().out.splitlines()


def test_status_shows_no_details_for_an_unreachable_replica(monkeypatch, capsys):
    rest = {"term": 0, "commit_index": 0, "applied_index": 0, "digest": "", "state": "ok", "election_timeout_ms": 0}
    answer = {
        "available": True,
        "summary": "",
        "alerts": [],
        "replicas": [{"id": "n1", "role": "unreachable", **rest}],
        "nodes": [],
    }
    monkeypatch.setattr("skerry.cli.monitor.status.call", lambda target, ask: fake_response(StatusResponse, answer))
    assert root.run(["status", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    assert capsys.readouterr().out.splitlines()[3].split() == ["n1", "unreachable", *"-----"]


def test_status_prints_alerts_and_does_not_call_a_disconnected_node_ready(monkeypatch, capsys):
    nodes = [
        {"id": "a1", "state": "ready", "connected": False, "ready": 0, "allocations": 0, "isolation": {"level": ""}}
    ]
    answer = {"available": True, "summary": "degraded", "alerts": ["trouble"], "replicas": [], "nodes": nodes}
    monkeypatch.setattr("skerry.cli.monitor.status.call", lambda target, ask: fake_response(StatusResponse, answer))
    assert root.run(["status", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[:2] == ["degraded", "alert: trouble"]
    assert lines[-1].split()[:2] == ["a1", "disconnected"]


def test_status_lists_failing_jobs_briefly_and_still_succeeds(monkeypatch, capsys):
    unready = [{"job": f"a/j{number}", "state": "pending", "since_ms": 1_000} for number in range(100)]
    stalled = [{"job": "a/web", "replicas": 3, "rollout": {"phase": "stalled", "updated": 1, "ready": 2}}]
    jobs = {"unready": unready, "unready_total": 5_020, "stalled": stalled, "stalled_total": 1}
    answer = {"available": True, "summary": "healthy", "time_ms": 43_000, "jobs": jobs}
    monkeypatch.setattr("skerry.cli.monitor.status.call", lambda target, ask: fake_response(StatusResponse, answer))
    assert root.run(["status", "--address", "http://127.0.0.1:1", "--token", "x"]) == 0
    assert capsys.readouterr().out.splitlines()[20:23] == [
        "job a/j19: no ready allocation for 42s (pending)",
        "job a/web: rollout stalled (1/3 updated, 2/3 ready)",
        "jobs: 5,000 more without a ready allocation",
    ]


@pytest.mark.parametrize("request_id", [None, "r-1"])
def test_request_id_is_mentioned_only_if_the_command_has_one(request_id, capsys):
    root.show_error(OutcomeUnknown("no final answer", request_id=request_id), [])
    assert ("--request-id" in capsys.readouterr().err) == (request_id is not None)


def test_failed_backup_does_not_touch_a_concurrent_backup(monkeypatch, tmp_path):
    def fails(target: Any, ask: Any) -> None:
        raise Unreachable("no answer")

    other = tmp_path / "backup.part"
    other.touch()
    monkeypatch.setattr("skerry.cli.admin.recovery.call", fails)
    asked = ["backup", "--out", str(tmp_path / "backup"), "--address", "http://127.0.0.1:1", "--token", "x"]
    assert root.run(asked) == 4
    assert other.exists()


def test_similar_command_name_is_suggested(capsys):
    assert root.run(["nodes"]) == 2
    assert "Did you mean 'node'?" in capsys.readouterr().err
    assert root.run(["sim", "--break", "no-pre-vot"]) == 2
    assert "did you mean no-pre-vote?" in capsys.readouterr().err


@pytest.mark.parametrize("address", ["foo:bar", "a..b:1"])
def test_invalid_address_is_reported(address, capsys):
    assert root.run(["status", "--address", address, "--token", "x", "--timeout", "0.1"]) == 4
    assert f"https://{address} is not a valid address" in capsys.readouterr().err


def test_unchecked_invariants_are_listed_in_one_paragraph(capsys):
    kept = Finding("capacity", ok=True, checked=3)
    broken = Finding("fencing", ok=False, checked=2, detail="a1 ran on", refs=("a1/b/7",))
    findings = [Finding("quota", ok=None, checked=0), kept, Finding("no-orphan", ok=None, checked=0), broken]
    counts = "  invariants: 1 passed, 1 failed, 2 not checked"
    print_findings(findings, "  ")
    assert capsys.readouterr().out.splitlines() == [counts, "  FAIL fencing  (2 checked)", "       a1 ran on"]
    print_findings(findings, "  ", verbose=True)
    assert capsys.readouterr().out.splitlines() == [
        counts,
        "  ok   capacity  (3 checked)",
        "  FAIL fencing  (2 checked)",
        "       a1 ran on",
        "       events: a1/b/7",
        "  n/a  quota, no-orphan",
    ]


class Logs(FakeClient):
    """A client that returns logs in three pages, of which the last is empty. One allocation is unreachable."""

    async def logs(self, name: str, *, cursor: str, lines_max: int, wait_ms: int, **_: Any) -> LogPage:
        number = int(cursor or 0)
        lines = (
            [{"allocation": allocation, "text": f"{allocation}{number}"} for allocation in "aab"] if number < 2 else []
        )
        errors = {"c": "node-unreachable"}
        return fake_response(
            LogPage, {"cursor": str(number + 1), "lines": lines, "ended": number == 2, "errors": errors}
        )


@pytest.mark.parametrize("follow", [False, True])
@pytest.mark.parametrize(("tail", "texts"), [(None, "a0 a0 b0 a1 a1 b1"), (1, "a1 b1"), (3, "a0 b0 a1 a1 b1"), (0, "")])
def test_logs_tail_prints_the_last_lines_of_each_allocation(follow, tail, texts, capsys):
    shown: list[Line] = []
    asyncio.run(_read(Logs(), "job", follow, tail, shown.extend))  # type: ignore[arg-type]
    assert " ".join(line.text for line in shown) == texts
    assert capsys.readouterr().err == "output of c is missing: node-unreachable\n", "once, however often it is asked"


@pytest.mark.parametrize("terminal", [True, False])
def test_logs_escape_control_characters_only_on_a_terminal(terminal, monkeypatch, capsys):
    text = "\x1b[31mred\x1b[0m\tä\x1b]52;c;cm0=\x07\r[web.1] \x9b2J"
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    _print_line(Line(0.0, "web.0", "stdout", text), times=False)
    harmless = "\x1b[31mred\x1b[0m\tä\\x1b]52;c;cm0=\\x07\\r[web.1] \\x9b2J"
    assert capsys.readouterr().out == f"[web.0] {harmless if terminal else text}\n"


def test_a_cell_of_a_table_stays_on_its_line(capsys):
    print_table(["why"], [["a\nb\x1b[2J"]])
    assert capsys.readouterr().out == "WHY\na\\nb\\x1b[2J\n"


class Chatty(FakeClient):
    """A client whose workload starts with 50 log lines, and has one more at every request."""

    async def logs(self, name: str, *, cursor: str, lines_max: int, wait_ms: int, **_: Any) -> LogPage:
        number = int(cursor or 0)
        assert number < 60, "it is read for ever"
        lines = [{"allocation": "a", "text": str(number)}]
        return fake_response(
            LogPage, {"cursor": str(number + 1), "lines": lines, "ended": False, "current": number >= 50, "errors": {}}
        )


@pytest.mark.parametrize(("tail", "first"), [(None, 0), (2, 49)])
def test_logs_without_follow_stop_at_the_current_end(tail, first):
    shown: list[Line] = []
    asyncio.run(_read(Chatty(), "job", False, tail, shown.extend))  # type: ignore[arg-type]
    assert [line.text for line in shown] == [str(number) for number in range(first, 51)]


class CutOff(Logs):
    """Like its base class, but the node is unreachable for two requests from `first` on."""

    def __init__(self, first: int) -> None:
        self.calls = -first

    async def logs(self, name: str, *, cursor: str, lines_max: int, wait_ms: int, **_: Any) -> LogPage:
        self.calls += 1
        if 0 < self.calls <= 2:
            raise ApiError({"code": "node-unreachable", "detail": "gone", "retryable": True}, 503)
        return replace(await super().logs(name, cursor=cursor, lines_max=lines_max, wait_ms=wait_ms), errors={})


def test_logs_follow_survives_a_temporarily_unreachable_node(monkeypatch, capsys):
    monkeypatch.setattr("skerry.cli.jobs.logs.MISSING_PAUSE_S", 0)
    shown: list[Line] = []
    asyncio.run(_read(CutOff(1), "job", True, None, shown.extend))  # type: ignore[arg-type]
    assert [line.text for line in shown] == ["a0", "a0", "b0", "a1", "a1", "b1"]
    assert capsys.readouterr().err == "output of job is missing: node-unreachable\n"
    for first, follow in ((0, True), (1, False)):
        with pytest.raises(ApiError):
            asyncio.run(_read(CutOff(first), "job", follow, None, shown.extend))  # type: ignore[arg-type]


class Waiting(FakeClient):
    """A client of a cluster in which a job stays pending."""

    async def submit(self, body: Any, **options: Any) -> JobWriteResponse:
        return fake_response(JobWriteResponse, {"job": "default/web", "index": 7})

    async def get(self, name: str, limit: int | None = None) -> JobDetail:
        return fake_response(
            JobDetail,
            {
                "job": "default/web",
                "state": "pending",
                "replicas": 2,
                "allocations": [],
                "rollout": {"phase": "done", "ready": 0},
                "reason": "no room",
            },
        )

    async def explain(self, name: str) -> Explanation:
        return fake_response(Explanation, {"reason": "no room"})


async def submit_and_wait(client: Any, body: dict[str, Any], wait: bool, wait_s: float) -> None:
    response = await client.jobs.submit(body, request_id="r", expected_version=None)
    await follow_submission(client, response, body, "r", wait, wait_s)


def test_wait_prints_the_reason_and_that_the_job_keeps_running(monkeypatch, capsys):
    monkeypatch.setattr("skerry.cli.jobs.wait.STALL_NOTICE_S", 0)
    monkeypatch.setattr("skerry.cli.jobs.wait.POLL_S", 0.001)
    body = {"kind": "service", "replicas": 1}

    class Interrupted(Waiting):
        polls = 0

        async def get(self, name: str, limit: int | None = None) -> JobDetail:
            self.polls += 1
            if self.polls > 3:
                raise asyncio.CancelledError
            return await super().get(name)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(submit_and_wait(Interrupted(), body, True, 60))
    assert capsys.readouterr().err.splitlines()[1:] == [
        "  pending (nothing placed yet)",
        "  no room",
        "job default/web keeps running; stop it with `skerry stop default/web`",
    ]


def test_wait_timeout_of_a_running_batch_is_not_reported_as_unplaced():
    class Running(Waiting):
        async def get(self, name: str, limit: int | None = None) -> JobDetail:
            return replace(await super().get(name), state="running")

    for kind, error in (("batch", NotComplete), ("service", NotPlaced)):
        with pytest.raises(error):
            asyncio.run(submit_and_wait(Running(), {"kind": kind, "replicas": 2}, True, 0.05))


@pytest.mark.parametrize(
    ("state", "phase", "ready", "strategy"),
    [
        ("running", "done", 1, {}),
        ("running", "done", 2, {"type": "Recreate"}),
        ("crash-looping", "rolling", 1, {"auto_rollback": True}),
    ],
)
def test_wait_continues_until_ready_or_rolled_back(state, phase, ready, strategy):
    class NotReady(Waiting):
        async def get(self, name: str, limit: int | None = None) -> JobDetail:
            rollout = {"phase": phase, "ready": ready, "revision": 2, "updated": 1}
            return fake_response(
                JobDetail,
                {"state": state, "replicas": 2, "allocations": [{"state": "running"}] * 2, "rollout": rollout},
            )

    body = {"kind": "service", "replicas": 2, "strategy": strategy}
    with pytest.raises(NotPlaced):
        asyncio.run(submit_and_wait(NotReady(), body, True, 0.05))


class Ended(FakeClient):
    """A client of a cluster in which the submitted job is unchanged and has already finished."""

    async def submit(self, body: Any, **options: Any) -> JobWriteResponse:
        return fake_response(
            JobWriteResponse, {"job": "default/web", "index": 7, "state": "complete", "outcome": "unchanged"}
        )


def test_resubmitting_a_finished_batch_reports_that_nothing_runs(capsys):
    asyncio.run(submit_and_wait(Ended(), {"kind": "batch", "replicas": 1}, False, 60))
    told = "job default/web has ended and is unchanged: to run it again, `skerry stop default/web` first\n"
    assert capsys.readouterr().err == told


class GoneBack(FakeClient):
    """A client of a cluster in which version 2 of a job stalled, and version 3 is the rollback to version 1."""

    async def submit(self, body: Any, **options: Any) -> JobWriteResponse:
        return fake_response(JobWriteResponse, {"job": "default/web", "index": 7, "version": 2})

    async def get(self, name: str, limit: int | None = None) -> JobDetail:
        allocations = [{"state": "running"}]
        return fake_response(
            JobDetail,
            {
                "state": "running",
                "version": 3,
                "replicas": 1,
                "allocations": allocations,
                "rollout": {"phase": "done", "ready": 1},
            },
        )

    async def history(self, name: str) -> JobHistory:
        return fake_response(
            JobHistory, {"revisions": [{"version": 3, "rolled_back_from": 2}, {"version": 2, "rolled_back_from": None}]}
        )


def test_wait_fails_when_the_revision_is_rolled_back():
    body = {"kind": "service", "replicas": 1}
    with pytest.raises(JobFailed, match="version 2 of job default/web stalled and was rolled back"):
        asyncio.run(submit_and_wait(GoneBack(), body, True, 60))


@pytest.mark.parametrize("stable", [False, True])
def test_wait_fails_when_another_revision_ends_the_rollout(stable):
    class Replaced(GoneBack):
        async def history(self, name: str) -> JobHistory:
            revisions = [
                {"version": 3, "rolled_back_from": None},
                {"version": 2, "rolled_back_from": None, "stable": stable},
            ]
            return fake_response(JobHistory, {"revisions": revisions})

    with nullcontext() if stable else pytest.raises(JobFailed, match="version 2 of job default/web was replaced"):
        asyncio.run(submit_and_wait(Replaced(), {"kind": "service", "replicas": 1}, True, 60))


def test_wait_fails_when_an_update_leaves_a_system_job_without_a_node():
    class Nowhere(GoneBack):
        async def submit(self, body: Any, **options: Any) -> JobWriteResponse:
            return replace(await super().submit(body), outcome="replaced")

        async def get(self, name: str, limit: int | None = None) -> JobDetail:
            return replace(await super().get(name), version=2, replicas=0, allocations=[], reason="no node is eligible")

    with pytest.raises(JobFailed, match="runs nowhere: no node is eligible"):
        asyncio.run(submit_and_wait(Nowhere(), {"kind": "system"}, True, 60))


def test_wait_fails_when_the_job_is_stopped():
    class Stopped(GoneBack):
        async def get(self, name: str, limit: int | None = None) -> JobDetail:
            return replace(await super().get(name), state="stopped", version=2)

    with pytest.raises(JobFailed, match="was stopped meanwhile"):
        asyncio.run(submit_and_wait(Stopped(), {"kind": "batch", "replicas": 1}, True, 60))


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        (None, "web", "x: - → web"),
        (True, 3, "x: true → 3"),
        ([], [{"key": "gone", "operator": "Exists"}], 'x: - → [{"key": "gone", "operator": "Exists"}]'),
    ],
)
def test_change_is_formatted_in_job_file_syntax(before: Any, after: Any, words: str):
    assert format_change(FieldChange("x", before, after)) == words


def test_assertions_off_is_refused_at_start():
    ran = subprocess.run([sys.executable, "-O", "-m", "skerry", "--help"], capture_output=True, text=True)
    assert ran.returncode == 70
    assert "-O" in ran.stderr


def test_an_interrupt_before_the_command_line_is_read_needs_no_traceback(monkeypatch, capsys):
    monkeypatch.setattr(startup, "check_environment", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 130
    assert capsys.readouterr().err == "interrupted\n"


def test_our_own_packages_are_accepted():
    assert startup.check_environment() is None


def test_the_address_and_token_of_flags_win_over_the_dev_directory(tmp_path):
    (tmp_path / "token").write_text("secret\n")
    ready = {"apis": {"n1": "http://127.0.0.1:1"}, "token_file": str(tmp_path / "token")}
    (tmp_path / "dev.json").write_text(json.dumps(ready))
    with pytest.raises(UsageError, match="no cluster found"):
        find_target(None, None, "table", 1.0, tmp_path)  # its supervisor was killed
    lock = (tmp_path / "dev.lock").open("w")
    fcntl.flock(lock, fcntl.LOCK_EX)
    from_directory = find_target(None, None, "table", 1.0, tmp_path)
    assert from_directory.addresses == ("http://127.0.0.1:1",)
    assert from_directory.token == "secret"
    from_flags = find_target("10.0.0.1:7200, 10.0.0.2:7200", "other", "table", 1.0, tmp_path)
    assert from_flags.addresses == ("10.0.0.1:7200", "10.0.0.2:7200")
    assert from_flags.token == "other"
    lock.close()


def test_a_damaged_dev_file_is_named(tmp_path: Path):
    (tmp_path / "dev.json").write_text("{")
    with (tmp_path / "dev.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(DevError, match=r"dev\.json cannot be read"):
            find_target(None, None, "table", 1.0, tmp_path)


def test_exit_status_is_formatted_and_never_guessed():
    known = Exit(code=0, signal=None, reason="exited", status_known=True)
    oom = Exit(code=None, signal=9, reason="oom", status_known=True)
    lost = Exit(code=None, signal=None, reason="lost", status_known=False)
    assert [format_exit(e) for e in (known, oom, lost, None)] == ["code 0", "signal 9 (oom)", "unknown (lost)", "-"]
    late = Exit(code=0, signal=None, reason="timeout", status_known=True, detail="ran too long")
    assert format_exit(late) == "timeout: ran too long"


@pytest.mark.parametrize(
    "text",
    [
        '{"name": "web", "command": ["/bin/true"]}',
        "name: web\ncommand: [/bin/true]\n",
        'name = "web"\ncommand = ["/bin/true"]\n',
    ],
)
def test_a_job_file_may_come_from_standard_input(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    assert read_job_file(Path("-"))["name"] == "web"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"name: [")))
    with pytest.raises(JobFileError, match="YAML"):
        read_job_file(Path("-"))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"name = web")))
    with pytest.raises(JobFileError, match="TOML"):
        read_job_file(Path("-"))


@pytest.mark.parametrize("command", ["replica", "agent"])
@pytest.mark.slow_except("replica")
def test_daemon_applies_its_log_settings(command: str, tmp_path: Path) -> None:
    arguments = [command, "--id", "n1", "--dir", str(tmp_path / "n1"), "--set", "log.format=json"]
    ran = subprocess.run([sys.executable, "-m", "skerry", *arguments], capture_output=True, text=True)
    assert (ran.returncode, ran.stdout) == (2, "")
    assert json.loads(ran.stderr)["level"] == "error"


@pytest.mark.parametrize(
    ("command", "ends_in"),
    [("replica", "scheduler.server.main.main_replica"), ("chaos proxy", "chaos.backends.proxy.server.main_proxy")],
)
@pytest.mark.slow_except("replica-scheduler.server.main.main_replica")
def test_servers_raise_the_open_file_limit(command: str, ends_in: str) -> None:
    code = f"""
import resource, sys
from unittest.mock import patch
from skerry.__main__ import main
_, most = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (most // 2, most))
sys.argv = ["skerry", *{command.split()}]
with patch("{ends_in}", lambda _: int(resource.getrlimit(resource.RLIMIT_NOFILE) != (most, most))):
    main()
"""
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


@pytest.mark.parametrize("ended", ["failed", "complete"])
def test_wait_does_not_take_a_restarted_attempt_for_ready(ended, monkeypatch):
    class Restarted(Waiting):
        async def submit(self, body: Any, **options: Any) -> JobWriteResponse:
            return fake_response(JobWriteResponse, {"job": "default/web", "index": 7, "version": 1})

        async def get(self, name: str, limit: int | None = None) -> JobDetail:
            allocations = [{"state": "running", "previous": [{"state": ended}]}]
            rollout = {"phase": "done", "ready": 1}
            return fake_response(
                JobDetail,
                {"state": "running", "version": 1, "replicas": 1, "allocations": allocations, "rollout": rollout},
            )

    body = {"kind": "service", "minReadySeconds": 0}
    with pytest.raises(NotPlaced):
        asyncio.run(submit_and_wait(Restarted(), body, True, 0.05))
    monkeypatch.setattr("skerry.cli.jobs.wait.DEFAULT_MIN_READY_S", 0.01)
    asyncio.run(submit_and_wait(Restarted(), body, True, 60))


def test_restore_takes_the_cluster_name_from_the_certificate_or_warns(monkeypatch, tmp_path, capsys):
    restore = Mock(return_value=Mock(generation=2, index=9))
    monkeypatch.setattr("scheduler.server.restore.restore", restore)
    assert root.run(["tls", "init", "--cluster", "prod", "--out", str(tmp_path / "tls"), "n1=192.0.2.1"]) == 0
    asked = ["restore", "backup", "--id", "n1", "--dir", str(tmp_path / "data")]
    assert root.run([*asked, "--tls-dir", str(tmp_path / "tls" / "n1")]) == 0
    assert restore.call_args.args[2].cluster == "prod"
    assert "default name" not in capsys.readouterr().err
    assert root.run(asked) == 0
    assert "default name" in capsys.readouterr().err


class Showing(Waiting):
    """A client of a cluster where a job's one allocation is ready, except as `fields` say."""

    def __init__(self, **fields: Any) -> None:
        ready = {"state": "running", "version": 1, "replicas": 1, "rolling": True}
        ready |= {"rollout": {"phase": "done", "ready": 1}, "allocations": [{"state": "running"}]}
        self.detail = fake_response(JobDetail, ready | fields)

    async def submit(self, *_: Any, **__: Any) -> JobWriteResponse:
        return fake_response(JobWriteResponse, {"job": "default/web", "index": 7, "version": 1})

    restart = scale = submit

    async def get(self, name: str, limit: int | None = None) -> JobDetail:
        return self.detail

    def wait(self, monkeypatch: pytest.MonkeyPatch, *command: str) -> int:
        for module in ("run", "job"):
            monkeypatch.setattr(f"skerry.cli.jobs.{module}.call", lambda target, action: asyncio.run(action(self)))
        return root.run([*command, "--wait", "--wait-timeout=0.05", "--address=127.0.0.1:1", "--token=t"])


PROBED = {"readinessProbe": {"exec": {"command": ["/bin/true"]}}}


@pytest.mark.parametrize("command", ["run web.yaml", "job update web.yaml", "job restart web", "job scale web 1"])
@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"ready_for_ms": 4999}, 3),
        ({"ready_for_ms": 5000}, 0),
        ({"ready_for_ms": 0, **PROBED, "initContainers": [{"name": "setup"}]}, 0),
        ({"ready_for_ms": 0, **PROBED, "containers": [{"name": "second"}]}, 3),
    ],
)
def test_wait_does_not_trust_a_new_container_without_a_probe(command, fields, code, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "web.yaml").write_text("{name: web, command: [/bin/false], minReadySeconds: 0}")
    assert Showing(**fields).wait(monkeypatch, *command.split()) == code


def test_wait_fails_at_once_for_a_failed_dependency(monkeypatch, capsys):
    client = Showing(state="pending", allocations=[], failed_dependency="default/db")
    assert client.wait(monkeypatch, "job", "restart", "web") == 1
    assert "skerry logs default/db" in capsys.readouterr().err


def test_crash_hint_names_the_container(monkeypatch, capsys):
    containers = [{"name": "main"}, {"name": "proxy", "streak": 3, "last_exit": {"code": 1, "reason": "exited"}}]
    client = Showing(state="crash-looping", allocations=[{"state": "running", "containers": containers}])
    assert client.wait(monkeypatch, "job", "restart", "web") == 1
    assert "`skerry logs default/web -c proxy`" in capsys.readouterr().err

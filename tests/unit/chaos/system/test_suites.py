"""Test suites in the format of Antithesis, on a fake cluster."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess

import pytest

from chaos.backends.protocols import Completed, NoResponse, NotSent
from chaos.search.results import SearchOptions, SearchState, summarize
from chaos.system.schema import Suite
from chaos.system.suites.templates import LIST_SCRIPT, TEST_DIRECTORY, choose_plan, intended_prefix, parse_listing
from chaos.verdict.stalls import now_s
from tests.support.fakes.system import IDS, KILL, Cluster, claim_of

PARALLEL, SERIAL, SINGLETON = "a/parallel_driver_x", "a/serial_driver_x", "a/singleton_driver_x"
FIRST, ANYTIME, EVENTUALLY, FINALLY = "a/first_x", "a/anytime_x", "a/eventually_x", "a/finally_x"
KILL_CLIENT = KILL.replace("db/1", "db/0")
ENDLESS = {"for_s": 1000}


class SuiteCluster(Cluster):
    """Its first member has the commands, each with the arguments of a `Command`."""

    def __init__(self, commands, state="runnable"):
        super().__init__()
        self.commands, self.state = commands, state
        self.running = []
        self.starts = []

    async def run(self, allocation, command, **_):
        listing = "".join(f"{self.state} {name}\nprogram {name}\n" for name in self.commands if allocation == IDS[0])
        return Completed(0, listing.encode(), b"")

    @contextlib.asynccontextmanager
    async def open(self, allocation, command, env=None):
        name = command[-1].removeprefix(f"{TEST_DIRECTORY}/")
        if allocation in self.killed or self.commands[name] is None:
            raise NotSent("not running")
        self.running.append(name)
        self.starts.append(list(self.running))
        try:
            yield Command(self, **self.commands[name])
        finally:
            self.running.remove(name)


class Command:
    stderr = b"checking\nwrong total\n"

    def __init__(self, cluster, for_s=0.3, code=0, requests=()):
        self.cluster, self.end_s, self.code = cluster, now_s() + for_s, code
        self.lines = [b"started\n", *requests]

    async def write(self, data):
        assert data == b"0\n"

    async def readline(self):
        if self.lines:
            return self.lines.pop(0)
        while now_s() < self.end_s:
            await asyncio.sleep(0.05)
            if IDS[0] in self.cluster.killed:
                self.code = 137
                break
        if self.code is None:
            raise NoResponse("disconnected")
        return b""


@pytest.fixture
def run_suite(run):
    def run_suite(cluster, rest=KILL, duration="1s"):
        return run(cluster, "", f'[suite]\nsetup_complete = false\ntimeout = "9s"\n{rest}', duration=duration)

    return run_suite


def test_commands_overlap_only_as_their_prefixes_allow(run_suite):
    names = (FIRST, PARALLEL, SERIAL, ANYTIME, FINALLY, EVENTUALLY, SINGLETON, "a/helper_x", "b/anytime_x")
    cluster = SuiteCluster({name: {} for name in names})
    result = run_suite(cluster, duration="12s")
    first, *load, last = cluster.starts
    assert result.verdict == "pass", result.reasons
    assert (first, last) == ([FIRST], [FINALLY])
    drivers = {tuple(name for name in running if name != ANYTIME) for running in load}
    assert drivers - {()} == {(SERIAL,), *((PARALLEL,) * count for count in (1, 2, 3, 4))}
    assert claim_of(result, "suite").warnings == (
        "templates that did not run: b",
        f"commands that did not run: {EVENTUALLY}, {SINGLETON}",
    )
    assert "client_availability_pct" not in result.metrics
    assert any("reported no assertions" in note for note in result.notes)


@pytest.mark.parametrize("name", [FIRST, PARALLEL, SERIAL, ANYTIME, EVENTUALLY, FINALLY])
def test_error_exit_fails_with_the_output(run_suite, name):
    result = run_suite(SuiteCluster({PARALLEL: {}, name: {"code": 3}}), duration="6s")
    assert result.failed == (name,)
    assert result.reasons[0] == f"{name}: exited with 3 in db.0: wrong total"


@pytest.mark.parametrize(
    ("commands", "rest", "last"),
    [
        ({SINGLETON: {"for_s": 8}, FINALLY: {}}, KILL, FINALLY),
        ({PARALLEL: ENDLESS, EVENTUALLY: {}}, KILL, EVENTUALLY),
        ({PARALLEL: {}, FINALLY: {"code": 1}, EVENTUALLY: {}}, KILL_CLIENT, EVENTUALLY),
        ({PARALLEL: {}, FINALLY: {}, EVENTUALLY: {}}, "all_checks = true", EVENTUALLY),
        ({PARALLEL: {"code": 1}, "a/final_x": {}, "b/anytime_x": {}}, 'template = "b"', "b/anytime_x"),
    ],
)
def test_run_ends_with_a_suitable_check(run_suite, commands, rest, last):
    cluster = SuiteCluster(commands)
    assert run_suite(cluster, rest).reasons == ()
    assert cluster.starts[-1] == [last]


@pytest.mark.parametrize(
    ("commands", "rest", "reason"),
    [
        ({FINALLY: {}}, KILL, "no running member has"),
        ({PARALLEL: {}}, 'template = "b"', "no test template b"),
        ({PARALLEL: {}, "a/final_x": {}}, KILL, "a/final_x is not a test command; did you mean finally_?"),
        ({PARALLEL: {}, "b/paralel_driver_x": {}}, KILL, "did you mean parallel_driver_?"),
        ({"a/paralel_driver_x": {}}, KILL, "did you mean parallel_driver_?"),
        ({PARALLEL: None, FINALLY: {}}, "", "no driver ran"),
        ({SINGLETON: {"for_s": 0}}, KILL, "no driver ran during a fault"),
        ({SINGLETON: {}}, KILL_CLIENT, "every driver was killed"),
        ({SINGLETON: {"code": None}}, KILL, "is unknown"),
        ({SINGLETON: {"requests": [b"5\n"]}}, KILL, "every fault was skipped"),
        ({PARALLEL: {}, FINALLY: {"code": 1}}, KILL_CLIENT, "could not run"),
        ({PARALLEL: ENDLESS, FINALLY: {"code": 1}}, KILL, f"{PARALLEL} did not finish"),
        *(({PARALLEL: {}, name: ENDLESS}, KILL, f"{name} did not finish") for name in (FIRST, ANYTIME, FINALLY)),
    ],
)
def test_incomplete_run_is_unknown(run_suite, commands, rest, reason):
    cluster = SuiteCluster(commands)
    result = run_suite(cluster, rest)
    assert result.verdict == "unknown"
    assert reason in result.reasons[0]
    assert not cluster.running


def test_nothing_runs_before_the_setup_is_complete(run):
    cluster = SuiteCluster({PARALLEL: {}})
    assert "no member has sent setup_complete" in run(cluster, "", "[suite]").reasons[0]
    assert not cluster.starts


def test_script_that_is_not_executable_is_reported(run_suite):
    assert "chmod +x" in run_suite(SuiteCluster({PARALLEL: {}}, "broken")).reasons[0]


def test_mistyped_command_does_not_hide_a_failure(run_suite):
    assert run_suite(SuiteCluster({PARALLEL: {"code": 1}, "a/final_x": {}})).verdict == "fail"


def test_program_with_an_unrelated_name_gets_a_warning(run_suite):
    result = run_suite(SuiteCluster({PARALLEL: {}, "a/check.sh": {}}))
    [warning] = claim_of(result, "suite").warnings
    assert result.verdict == "pass"
    assert warning.endswith("helper_: a/check.sh")


def test_only_a_similar_name_is_a_mistyped_prefix():
    mistyped = ("frist_x", "Finally-check.sh", "finally", "eventual_x", "single_driver_x", "serial_drivers_x")
    unrelated = ("finalize.sh", "serializer.py", "serial", "find_all.py", "parallel_utils.py", "event_log.py")
    assert [name for name in (*mistyped, *unrelated) if intended_prefix(f"a/{name}")] == list(mistyped)


def test_listing_tells_programs_from_helpers_and_data(tmp_path):
    scripts = ("a/first_x", "a/final_x", "a/helper_x", "helper_y/final_x", "finally_outside")
    for name in (*scripts, "a/final_state.json", "a/finally_x", "a/anytime_x.rs"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("#!/bin/sh" if name in (*scripts, FINALLY) else "{}")
        (tmp_path / name).chmod(0o644 if name in (FINALLY, "a/anytime_x.rs") else 0o755)
    shutil.copy("/bin/true", tmp_path / "a/binary")
    listing = subprocess.check_output(["sh", "-c", LIST_SCRIPT.replace(TEST_DIRECTORY, str(tmp_path))])
    assert parse_listing(listing) == ({FIRST: True, FINALLY: False}, {"a/final_x", "a/binary", "finally_outside"})


def test_consecutive_seeds_cover_every_command_and_then_every_pair():
    commands = {FIRST, "a/first_y", PARALLEL, SINGLETON, FINALLY, EVENTUALLY, "b/serial_driver_x"}
    plans = [choose_plan(commands, Suite(), seed) for seed in range(40)]
    assert {name for plan in plans[:4] for name in (*plan.first, *plan.drivers, *plan.checks)} == commands
    assert len({(*plan.drivers, *plan.checks) for plan in plans if plan.template == "a"}) == 4


def test_search_that_missed_a_command_is_inconclusive():
    options = SearchOptions(backend="proxy")
    state = SearchState(scenario="s", options=options, trials=1, passed=1, test_commands={PARALLEL: 3, FINALLY: 0})
    assert state.outcome == "inconclusive"
    assert any(FINALLY in line for line in summarize(state))


def test_failed_driver_ends_the_run_without_the_checks(run_suite):
    cluster = SuiteCluster({PARALLEL: {"code": 1}, ANYTIME: ENDLESS, FINALLY: ENDLESS})
    result = run_suite(cluster, duration="60s")
    assert (result.failed, result.ended_by, cluster.running) == ((PARALLEL,), PARALLEL, [])
    assert not any(FINALLY in running for running in cluster.starts)
    assert claim_of(result, "suite").is_cut_short

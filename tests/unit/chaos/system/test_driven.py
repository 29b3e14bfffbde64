"""A test drives a run."""

from __future__ import annotations

import asyncio
import contextlib
import json

import pytest

from agents.faults.protocol import LocalAllocation
from chaos.backends.protocols import Allocation, Completed, Evidence
from tests.support.fakes import system
from tests.support.fakes.system import claim_of

KILL = {"do": "inject", "fault": "kill", "target": "job:db/1"}
HEAL = {"do": "heal", "fault": "test_1"}
CHECK = {"do": "check"}
PASSED = {"do": "finish", "failure": ""}
FAILED = {"do": "finish", "failure": "assert 1 == 2"}


class Cluster(system.Cluster):
    """Adds the member `test`, and counts the exits."""

    exits = 0

    def __init__(self, *hook):
        super().__init__(*hook)
        self.removals.insert(1, "/v1/jobs/c1/test/stop")

    async def allocations(self):
        return [*await super().allocations(), Allocation("c1/test.0", "a1", 0, "10.0.0.9", "running")]

    async def by_node(self):
        members = await self.allocations()
        return {
            "a1": [LocalAllocation(m.id, 1, m.attempt, m.address, m.state, pid=1, exits=self.exits) for m in members]
        }

    def crash(self):
        self.exits += 1
        self.trace_exit(signal=11, reason="signaled")

    def crash_after_heal(self, delay_s):
        self.on_heal = lambda: asyncio.get_running_loop().call_later(delay_s, self.crash)


class Script:
    """A driver that sends each request after the response to the one before."""

    test = "test_it"
    network_fd = None

    def __init__(self, *requests):
        self.requests = list(requests)
        self.responses = []

    @contextlib.asynccontextmanager
    async def connected(self):
        lines = asyncio.Queue()

        async def read_line():
            self.responses.append(json.loads(await lines.get()))
            await asyncio.sleep(0.1)
            return json.dumps({"id": len(self.responses), **self.requests.pop(0)}).encode() if self.requests else b""

        yield read_line, lines.put


@pytest.mark.parametrize(
    ("ending", "verdict"),
    [([HEAL, PASSED], "pass"), ([PASSED], "pass"), ([FAILED], "fail"), ([], "unknown"), ([{"do": "?"}], "unknown")],
)
@pytest.mark.slow_combinations("verdict")
def test_verdict_follows_the_test_and_no_fault_is_left(run, ending, verdict):
    result = run(Cluster(), driver=Script(KILL, *ending))
    assert (result.verdict, result.injected) == (verdict, {"test_1": "kill c1/db.1"})


@pytest.mark.parametrize("ending", [PASSED, FAILED])
@pytest.mark.parametrize(
    ("step", "error"),
    [
        ({"fault": "kill", "target": "job:typo"}, "names no job"),
        ({"fault": "kill", "target": "job:db/7"}, "matched no allocation"),
        ({"fault": "kill", "target": "job:db", "t": "1s"}, "takes no `t`"),
        ({"fault": "kill", "target": "job:test"}, "cannot reach the test"),
        ({"fault": "failing-dns", "target": "job:test"}, "cannot reach the test"),
        ({"fault": "kill", "target": "job:db", "may_be_idle": True}, "only a network fault"),
        ({"fault": "kill", "targets": "job:db"}, "unknown field"),
        ({"fault": "power", "target": "job:db"}, "disk_faults={'power': 'job:db'}"),
        ({"fault": "wipe", "target": "job:production:db"}, "[system]"),
        ({"fault": "apply", "file": "/v2.yaml"}, "updates=['/v2.yaml']"),
    ],
)
def test_refused_fault_neither_passes_nor_accuses_the_system(run, step, error, ending):
    script = Script({"do": "inject", **step}, ending)
    assert run(Cluster(), "", driver=script).verdict == "unknown"
    assert error in script.responses[1]["error"]


def test_fault_that_touched_nothing_is_no_pass(run):
    class Untouched(Cluster):
        async def heal(self, fault):
            await super().heal(fault)
            return Evidence()

    result = run(Untouched(), "", driver=Script(KILL, HEAL, PASSED))
    assert (result.verdict, claim_of(result, "exercised").status) == ("unknown", "undecided")


def test_failed_recovery_fails_a_test_whose_assertions_held(run):
    cluster = Cluster(lambda *_: Completed(1, b"", b"broken") if cluster.is_healed else None)
    script = Script(KILL, HEAL, {"do": "wait"}, PASSED)
    assert "recovered" in run(cluster, driver=script).failed
    assert "broken" in script.responses[3]["error"]


@pytest.mark.parametrize("ending", [[HEAL, PASSED], [PASSED]])
@pytest.mark.parametrize(("delay_s", "watch", "failed"), [(0, 5, True), (4.5, 5, True), (9, 10, True), (30, 5, False)])
def test_crash_during_the_watch_fails_a_test_whose_assertions_held(run, ending, delay_s, watch, failed):
    cluster = Cluster()
    cluster.crash_after_heal(delay_s)
    result = run(cluster, "", driver=Script(KILL, *ending), system=f', watch = "{watch}s"')
    assert result.failed == ("no-crash",) * failed


def test_crash_is_charged_to_one_check(run):
    cluster = Cluster()
    cluster.crash_after_heal(4)
    script = Script(CHECK, KILL, HEAL, CHECK, CHECK, PASSED)
    assert run(cluster, "", driver=script).failed == ("no-crash",)
    assert [list(script.responses[number]["value"]["failures"]) for number in (1, 4, 5)] == [[], ["no-crash"], []]


def test_fault_with_a_duration_ends_without_a_request(run):
    script = Script(KILL | {"for": "50ms"}, {"do": "wait"}, PASSED)
    assert run(Cluster(), "", driver=script).verdict == "pass"
    assert not script.responses[2]["error"]


def test_members_are_selected_by_selector_or_address_and_only_in_the_system(run):
    script = Script(*({"do": "select", "selector": text} for text in ("job:*", "10.0.0.1", "db", "job:x:db")), PASSED)
    assert run(Cluster(), "", driver=script).verdict == "pass"
    values = [response["value"] for response in script.responses[1:]]
    assert values == [["job:db/0", "job:db/1"], ["job:db/1"], None, None]


@pytest.mark.slow
def test_crash_does_not_end_a_run_whose_tests_still_need_the_system(run):
    cluster, driver = Cluster(), Script(KILL, HEAL, *[{"do": "select", "selector": "job:db"}] * 100, PASSED)
    cluster.crash_after_heal(0.1)
    result = run(cluster, driver=driver)
    assert (result.failed, result.ended_by, driver.requests) == (("no-crash",), "", [])

"""A test drives a run in place of its schedule."""

from __future__ import annotations

import asyncio
import contextlib
import json

import pytest

from chaos.backends.protocols import Completed, Evidence
from tests.support.fakes.system import Cluster, claim_of

KILL = {"do": "inject", "step": {"fault": "kill", "target": "job:db/1"}}
HEAL = {"do": "heal", "fault": "f1"}
PASSED = {"do": "finish", "failure": ""}
FAILED = {"do": "finish", "failure": "assert 1 == 2"}


class Script:
    """A driver that sends each request after the response to the one before."""

    test = "test_it"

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
def test_verdict_follows_the_test_and_no_fault_is_left(run, ending, verdict):
    result = run(Cluster(), driver=Script(KILL, *ending))
    assert (result.verdict, result.injected) == (verdict, {"f1": "kill c1/db.1"})


@pytest.mark.parametrize("ending", [PASSED, FAILED])
@pytest.mark.parametrize(
    ("step", "error"),
    [
        ({"fault": "kill", "target": "job:typo"}, "names no job"),
        ({"fault": "kill", "target": "job:db/7"}, "matched no allocation"),
        ({"fault": "kill", "target": "job:db", "for": "1s"}, "as long as its block"),
        ({"fault": "kill", "targets": "job:db"}, "unknown field"),
        ({"fault": "power", "target": "job:db"}, "disk_faults={'power': 'job:db'}"),
        ({"fault": "wipe", "target": "job:production:db"}, "only on the jobs of [system]"),
        ({"fault": "apply", "file": "v2.yaml"}, "updates=['v2.yaml']"),
    ],
)
def test_refused_fault_neither_passes_nor_accuses_the_system(run, step, error, ending):
    script = Script({"do": "inject", "step": step}, ending)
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
    assert "broken" in script.responses[3]["value"]


def test_crash_fails_a_test_whose_assertions_held(run):
    cluster = Cluster()
    cluster.on_heal = lambda: cluster.trace_exit(signal=11, reason="signaled")
    assert run(cluster, "", driver=Script(KILL, HEAL, PASSED)).failed == ("no-crash",)


def test_members_are_selected_by_selector_or_address_and_only_in_the_system(run):
    script = Script(*({"do": "select", "selector": text} for text in ("job:*", "10.0.0.1", "db", "job:x:db")), PASSED)
    assert run(Cluster(), "", driver=script).verdict == "pass"
    values = [response["value"] for response in script.responses[1:]]
    assert values == [["job:db/0", "job:db/1"], ["job:db/1"], None, None]

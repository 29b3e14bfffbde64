"""Where a scenario's shell commands run."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from chaos.backends.protocols import Allocation, NotSent
from chaos.errors import FaultUnsupported, ScenarioInvalid
from chaos.faults.steps import Step
from chaos.system.schema import Clients, System, check_job_keys
from chaos.system.shells import ShellCheck
from tests.support.fakes.system import IDS, KILL, SET, Cluster


def test_name_takes_precedence_over_a_pattern_and_setup_keeps_its_order():
    commands, jobs = {"zoo*": "join", "zoo1": "finish"}, ["zoo1", "zoo2", "zoo3", "web"]
    check_job_keys(commands, jobs, "ready")
    system = System(("db.yaml",), setup=commands, ready=commands)
    assert list(map(system.ready_command, jobs)) == ["finish", "join", "join", None]
    assert list(system.setup_commands(jobs).items()) == [("zoo2", "join"), ("zoo3", "join"), ("zoo1", "finish")]


@pytest.mark.parametrize(("keys", "error"), [(["x*"], "names no job"), (["z*", "*1"], "both .* match zoo1")])
def test_unmatched_or_ambiguous_pattern_is_refused(keys, error):
    with pytest.raises(ScenarioInvalid, match=error):
        check_job_keys(keys, ["zoo1"], "ready")


def test_setup_runs_in_the_job_that_its_pattern_matches(run):
    calls = []
    assert run(Cluster(lambda *call: calls.append(call)), SET, KILL, system=', setup."d*" = "setup"').verdict == "pass"
    assert calls[0] == (IDS[0], "setup")


def test_missing_shell_ends_the_wait_at_once(run):
    class WithoutShell(Cluster):
        async def allocations(self):
            return [replace(member, shell_error="no busybox") for member in await super().allocations()]

    calls = []
    with pytest.raises(FaultUnsupported, match="a1 cannot provide one: no busybox"):
        run(WithoutShell(lambda *call: calls.append(call) or NotSent("no sh")))
    assert len(calls) <= 2 * len(IDS)


@pytest.mark.parametrize(
    ("system", "program", "step", "is_refused"),
    [
        ({"ready": {"web": "true"}}, ("client",), {}, False),
        ({"setup": {"d*": "true"}}, ("client",), {}, True),
        ({}, "client", {}, True),
        ({}, ("client",), {"fault": "command", "run": "true"}, True),
        ({}, ("client",), {"target": "job:db/leader"}, True),
        ({}, ("client",), {"target": "role:leader"}, False),
    ],
)
def test_only_a_member_that_runs_commands_needs_a_shell(system, program, step, is_refused):
    steps = [Step(**{"t": "0s", "fault": "kill", "target": "job:db", **step})]
    shells = ShellCheck(System(("db.yaml",), **system), Clients("set", "job:db", program=program), steps)
    member = Allocation("default/db.0", "a1", 0, "", "running", shell_error="no busybox")
    with pytest.raises(FaultUnsupported) if is_refused else nullcontext():
        shells.check([member], [member.id, "default/web.0"])

"""The revision oracle accepts what the rollout guide promises, and reports each deviation."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.simulation.fuzz.oracles.revisions import Settled, check_revisions
from chaos.simulation.fuzz.workloads.generator import Call
from chaos.simulation.fuzz.workloads.job_fields import CONFIG_MAP, CONFIG_VARIABLE, LABELS
from chaos.simulation.images import DIGEST_VARIABLE
from chaos.simulation.os.kernel import Workload
from chaos.simulation.os.programs import Program
from chaos.trace.events import trace_of

JOB = "default/web"
OUTCOMES = {"submit": "replaced", "rollback": "replaced", "restart": "restarted", "scale": "scaled"}


class Run:
    """A forged run of one job. Each committed change takes the next log index, which is also an epoch."""

    def __init__(self) -> None:
        self.index = self.version = 0
        self.calls: list[Call] = []
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.started: list[Workload] = []

    def commit(self, kind: str, **fields: Any) -> None:
        self.index += 1
        self.events.append((kind, {"index": self.index, **fields}))

    def put_config(self, value: str) -> None:
        self.commit("object", do="replaced", object=f"default/{CONFIG_MAP}")
        self.events.append(("op", {"op": "put-config", "ph": "ok", "id": value, "value": {"index": self.index}}))

    def change(self, kind: str, request: str = "", replicas: int = 2, **more: Any) -> None:
        self.version += 1
        request = request or f"web.{self.version}"
        self.calls.append(Call(0, kind, "web", request, "n1", **more))
        fields = {"request_id": request, "outcome": OUTCOMES[kind], "replicas": replicas}
        self.commit("job", do="submit", job=JOB, version=self.version, **fields)

    def submit(self, version: str, **fields: Any) -> None:
        env = {"VERSION": version, CONFIG_VARIABLE: {"configMapKeyRef": {}}}
        self.change("submit", job={"labels": LABELS, "command": ["main"], "env": env, **fields})

    def roll(self, **fields: Any) -> None:
        self.commit("roll", job=JOB, version=self.version, phase="rolling", **fields)

    def start(self, version: str, config: str, command: str = "main", digest: str = "", **fields: Any) -> Workload:
        env = {"VERSION": version, CONFIG_VARIABLE: config, DIGEST_VARIABLE: f"app@{digest}"}
        self.started.append(Workload(f"{JOB}.0", self.index, "", Program(0, 0), command=(command,), env=env, **fields))
        return self.started[-1]

    def problem(self, *settled: Workload) -> str:
        records = [(number, number, number, number, *event) for number, event in enumerate(self.events)]
        trace = trace_of({("n1", "1"): records})
        failures = check_revisions(trace, self.calls, {"a1": self.started}, Settled(self.index, settled))
        return failures[0].detail if failures else ""


@pytest.fixture
def run() -> Run:
    """A job whose first revision has pinned the value "old", which has since been replaced by "new"."""
    made = Run()
    made.put_config("old")
    made.submit("1")
    made.put_config("new")
    return made


@pytest.mark.parametrize(("change", "right", "wrong"), [("scale", "old", "new"), ("restart", "new", "old")])
def test_only_a_new_revision_gets_the_new_config(run, change, right, wrong):
    run.change(change, limit=2)
    assert run.problem(run.start("1", right)) == ""
    run.roll()
    run.start("1", wrong)
    assert f"asks for (['main'], {{'VERSION': '1', 'CONFIG': '{right}'}})" in run.problem()


@pytest.mark.parametrize("how", ["previous", "version", "automatic"])
def test_rollback_must_end_on_the_file_and_the_pins_of_its_target(run, how):
    run.submit("2")
    abandoned = run.start("2", "new")
    if how == "automatic":
        run.version += 1
        run.roll(back_to=1)
    else:
        run.change("rollback", limit=int(how == "version"))
    assert run.problem(run.start("1", "old")) == ""
    assert "at the end" in run.problem(abandoned)
    run.roll()
    run.start("1", "new")
    assert "the rollback at index 5" in run.problem()


def test_restart_must_replace_each_allocation_exactly_once(run):
    run.change("restart")
    before = run.start("1", "new")
    run.change("restart")
    assert "was not replaced by the restart" in run.problem(before)
    run.roll(replaced=[0, 1, 2])
    run.roll(replaced=[1, 2], moved=[1])
    assert run.problem(run.start("1", "new")) == "", "a drain and a surge allocation do not count"
    run.roll(replaced=[0])
    assert "replaced default/web.0 again" in run.problem()


@pytest.mark.parametrize("change", ["restart", "rollback"])
def test_restart_and_rollback_must_keep_the_replica_count(run, change):
    run.submit("2")
    run.change("scale", limit=5, replicas=5)
    run.change(change, replicas=5)
    assert run.problem() == ""
    run.change(change, replicas=2)
    assert f"has 2 replicas after the {change} web.5, not 5" in run.problem()


def test_retried_restart_must_not_take_effect_twice(run):
    run.change("restart", "again")
    run.change("restart", "again")
    assert "again changed default/web at index 4 and again at 5" in run.problem()


@pytest.mark.parametrize(
    ("commands", "succeeded_ns", "problem"),
    [
        (["init", "main"], 5, ""),
        (["init"], None, ""),
        (["init", "main"], 11, "before its init container"),
        (["init", "main"], None, "before its init container"),
        (["main"], 5, "asks for (['init']"),
        (["init", "init", "main"], 5, "asks for (['main']"),
    ],
)
def test_init_containers_must_succeed_once_before_the_main_process(run, commands, succeeded_ns, problem):
    run.submit("2", initContainers=[{"command": ["init"]}])
    for command in commands:
        run.start("2", "new", command, began_ns=10, succeeded_ns=succeeded_ns)
    assert problem in run.problem()
    assert bool(run.problem()) == bool(problem)


def test_attempts_of_a_revision_must_run_the_same_image(run):
    run.start("1", "old", digest="a")
    run.change("restart")
    run.start("1", "new", digest="b")
    assert run.problem() == ""
    run.change("scale", limit=2)
    run.start("1", "new", digest="c")
    assert "another digest of app" in run.problem()

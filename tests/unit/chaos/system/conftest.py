"""Run a whole scenario against a fake cluster, in virtual time."""

from __future__ import annotations

import asyncio
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.json import encode

from chaos.backends.protocols import (
    LiveBackend,
)
from chaos.history.formats import CLIENTS_FILE, read_own_history
from chaos.redaction import is_hiding
from chaos.scenario.judging.early_end import ViolationWatch
from chaos.scenario.judging.evidence import read_evidence
from chaos.scenario.judging.judgement import judge_run
from chaos.scenario.runner import Run, evaluate_run
from chaos.scenario.schema import parse_scenario
from chaos.system import experiment, recent_crashes
from chaos.trace.reader import TraceTail, read_trace
from chaos.verdict.stalls import now_s
from cluster.runtime.trees import remove_tree
from cluster.telemetry.trace import file_tracer
from tests.support.budget import SOAK
from tests.support.fakes.system import (
    REGISTER,
)
from tests.support.virtual_loop import run_virtually


@pytest.fixture
def without_early_end(monkeypatch):
    """A function after whose call each run goes on to its end."""
    return lambda: monkeypatch.setattr(ViolationWatch, "wait", lambda _: asyncio.Event().wait())


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(experiment, "STABLE_S", 0)  # so that each deadline starts when the load ends
    (tmp_path / "db.yaml").write_text("name: db\nreplicas: 2\ncommand: [db]")

    async def run(
        cluster, table=REGISTER, rest="", *, per="job:db", seed=0, system="", stall=0, duration="400ms", driver=None
    ):
        cluster.task = asyncio.current_task()
        cluster.on_start()
        remove_tree(tmp_path / "trace", ignore_errors=True)
        text = f"""
            name = "own"
            seed = {seed}
            duration = "{duration}"
            cluster = {{replicas = 1, agents = 1}}
            system = {{files = ["db.yaml"], ready = "ready", timeout = "5s"{system}}}
            [clients]
            per = "{per}"
            rate = "100/s"
            timeout = "50ms"
            {table}
            {rest}"""
        if not table:  # neither clients nor a readiness check
            text = text.partition("[clients]")[0].replace('ready = "ready", ', "") + rest
        scenario = parse_scenario(text, str(tmp_path / "own.toml"), has_test=driver is not None)
        clock = SimpleNamespace(now_ns=lambda: int(now_s() * 1e9), wall_ns=lambda: int((1000 + now_s()) * 1e9))
        tracer = cluster.tracer = file_tracer("client", tmp_path / "trace", clock, incarnation="00000001", meta={})

        async def tail(*kinds):
            read = TraceTail(tmp_path / "trace", *kinds).read_all

            async def flush_and_read():
                tracer.flush()
                return read()

            return flush_and_read

        monkeypatch.setattr(recent_crashes, "time", SimpleNamespace(time=lambda: 1000 + now_s()))
        execution = Run(
            scenario,
            LiveBackend(
                "proxy", cluster, cluster, cluster, tracer, workloads=cluster, events=SimpleNamespace(tail=tail)
            ),
            "c1",
            Random(1),
            driver=driver,
        )
        execution.stalls.record(0, 0)
        execution.stalls.record(1000, 1000 * stall)
        try:
            await execution.execute(cluster.interruption)
        finally:
            tracer.close()
            assert cluster.writes[-len(cluster.removals) :] == ([] if execution.disturbance else cluster.removals)
            assert not cluster.programs
            assert not cluster.killed
        execution.system.export(tmp_path)
        trace = read_trace(tmp_path / "trace")
        result = evaluate_run(execution, trace, "", tmp_path)
        # Each run must get the same result from its files. Only a soak run has the time for the long ones.
        if not is_hiding() and (SOAK or len(trace.events) < 1000):
            ops = read_own_history(tmp_path / CLIENTS_FILE)
            assert encode(judge_run(read_evidence(tmp_path), trace, ops, "")) == encode(result)
        return result

    return lambda *arguments, **options: run_virtually(run(*arguments, **options))

"""Exceptions injected into real replicas affect only the jobs that trigger them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from scheduler.engine.selection import NodePicker
from scheduler.explain.dry_run import dry_run
from scheduler.explain.placement import explain
from skerry.cli import main
from testbed.clusters.replicas import ReplicaCluster, ReplicaProcess
from tests.support.fakes.agent import FakeAgent

INJECT = f"""
from importlib import import_module
def inject(owner, name, triggers):
    original = getattr(owner, name)
    setattr(owner, name, lambda *args: 1 / 0 if triggers(*args) else original(*args))
picker = import_module("{NodePicker.__module__}").{NodePicker.__name__}
inject(picker, "{NodePicker.assume.__name__}", lambda _, new: new.record.spec.priority == 13)
inject(import_module("{explain.__module__}"), "request_for", lambda job, *_: job.name.startswith("opaque"))
def endless(self, *_):
    while True:
        self._checkpoint()
import_module("{dry_run.__module__}")._DryRun._simulate = endless
"""


async def test_injected_exception_affects_only_its_job(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ReplicaProcess, "before", INJECT)
    agent, file = FakeAgent("a1"), tmp_path / "bad.yaml"
    file.write_text("name: bad\ncommand: [/bin/true]\npriority: 13\n---\n")
    async with ReplicaCluster(tmp_path / "cluster") as cluster:
        await cluster.start()
        await cluster.whole()

        async def skerry(*words: str, code: int = 0) -> str:
            target = ("--address", cluster.url("n2"), "--token", cluster.api_token)
            assert await asyncio.to_thread(main.run, [*words, *target]) == code
            return "".join(capsys.readouterr())

        async def is_placed(name: str) -> bool | None:
            return (await cluster.jobs("n3"))[f"default/{name}"]["state"] in ("starting", "running") or None

        try:
            await agent.connect(cluster.link_ports["n1"], cluster.link_token)
            reason = "default/bad is quarantined: internal error while planning: ZeroDivisionError"
            assert reason in await skerry("run", str(file), "--wait", code=1)
            for command in ("job ls", "job show bad", "explain bad", "status"):
                assert reason in await skerry(*command.split())
            for name, command in (("opaque1", "explain"), ("opaque2", "job show")):
                await cluster.submit(name, via="n1", nodeSelector={"no": "node"})
                assert "internal error while explaining" in await skerry(*command.split(), name)
                assert (await cluster.jobs("n3"))[f"default/{name}"]["state"] == "pending"
                await skerry("stop", name)
            # A dry run that only the client's disconnect can end must not block the caller's next one.
            job = {"name": "endless", "command": ["/bin/true"]}
            with pytest.raises(TimeoutError):
                await cluster.call("POST", "/v1/plan", {"job": job}, via="n1", timeout_s=0.5)
            huge = job | {"resources": {"requests": {"cpu": 1000}}}
            assert (await cluster.call("POST", "/v1/plan", {"job": huge}, via="n1"))["code"] == "never-fits"
            await cluster.submit("good", via="n1")
            await cluster.until(lambda: is_placed("good"))
            await cluster.submit("bad", via="n1")
            await cluster.until(lambda: is_placed("bad"))
            assert "quarantined" not in await skerry("job", "ls") + await skerry("status")
            await cluster.whole()
            assert any("Traceback" in replica.said() for replica in cluster.replicas.values())
        finally:
            await agent.close()

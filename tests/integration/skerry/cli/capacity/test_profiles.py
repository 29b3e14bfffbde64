"""``skerry scheduler`` against three replicas and identical nodes."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from skerry.cli import main
from testbed.clusters.replicas import ReplicaCluster
from tests.support.fakes.agent import FakeAgent

JOB = """
name = "{name}"
command = ["/bin/true"]
replicas = 3
{more}
[resources]
requests = {{ cpu = "100m", memory = "16Mi" }}
"""


async def test_a_profile_is_chosen_for_the_cluster_a_namespace_and_a_job(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = [FakeAgent(name) for name in ("a1", "b1", "c1")]

    def file(name: str, more: str = "") -> str:
        path = tmp_path / f"{name}.toml"
        path.write_text(JOB.format(name=name, more=more))
        return str(path)

    async with ReplicaCluster(tmp_path / "cluster") as cluster:
        await cluster.start()
        await cluster.whole()

        async def skerry(*words: str, code: int = 0) -> str:
            target = ("--address", cluster.url("n2"), "--token", cluster.api_token)
            assert await asyncio.to_thread(main.run, [*words, *target]) == code
            printed = capsys.readouterr()
            return printed.err if code else printed.out

        async def used(name: str, more: str = "") -> int:
            """Return the number of nodes that have one of the job's three allocations."""
            await skerry("run", file(name, more), "--no-wait")
            while True:
                shown = json.loads(await skerry("job", "show", name, "-o", "json"))
                if len(on := [item["node"] for item in shown["allocations"] if item["node"]]) == 3:
                    return len(dict.fromkeys(on))

        try:
            for node in nodes:
                await node.connect(cluster.link_ports["n1"], cluster.link_token)
            await skerry("node", "ls")  # a fresh read: n2 plans a submission with the nodes that it knows
            assert await used("apart") == 3
            assert await skerry("scheduler", "set", "binpack") == "profile of the cluster: set\n"
            assert await used("packed") == 1
            assert "profile binpack:" in await skerry("explain", "packed")
            assert "cpu-used" in await skerry("explain", "packed")
            assert await used("named", 'schedulerName = "spread"') == 3

            await skerry("scheduler", "set", "spread", "--namespace", "default")
            assert await used("by-namespace") == 3
            shown = await skerry("scheduler", "show")
            assert "the cluster's profile is binpack" in shown
            assert "default    spread" in shown
            assert "default: removed" in await skerry("scheduler", "rm", "--namespace", "default")
            assert await used("packed-again") == 1

            known = "use one of balanced, binpack, fragmentation, spread"
            assert known in await skerry("scheduler", "set", "binpak", code=1)
            assert known in await skerry("run", file("typo", 'schedulerName = "binpak"'), code=1)
        finally:
            for node in nodes:
                await node.close()

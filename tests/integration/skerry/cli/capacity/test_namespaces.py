"""``skerry namespace`` against a real replica."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from skerry.cli import main
from testbed.clusters.replicas import ReplicaCluster

JOB = """
name = "web"
namespace = "team"
command = ["/bin/true"]
replicas = 3
[resources]
requests = { cpu = "500m" }
"""


async def test_namespace_quota_is_set_shown_and_removed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "job.toml").write_text(JOB)
    async with ReplicaCluster(tmp_path / "cluster", 1) as cluster:
        await cluster.start()
        await cluster.formed()

        async def skerry(*words: str, code: int = 0) -> str:
            target = ("--address", cluster.url("n1"), "--token", cluster.api_token)
            assert await asyncio.to_thread(main.run, [*words, *target]) == code
            printed = capsys.readouterr()
            return printed.err if code else printed.out

        async def listed() -> list[dict[str, Any]]:
            found: list[dict[str, Any]] = json.loads(await skerry("namespace", "ls", "-o", "json"))["namespaces"]
            return found

        assert (
            await skerry("namespace", "set", "team", "cpu=1", "memory=4Gi", "--weight", "3") == "namespace team: set\n"
        )
        assert await skerry("namespace", "set", "team", "memory-") == "namespace team: set\n"
        refused = await skerry("run", str(tmp_path / "job.toml"), "--no-wait", code=1)
        assert "needs 1500m cpu at once, the quota of namespace team is 1 [over-quota]" in refused
        team = {"namespace": "team", "weight": 3, "minimum_isolation": "container", "quota": {"cpu": "1"}}
        assert await listed() == [team | {"used": {}, "held": {}, "share_percent": 0.0, "limits": ANY}]
        assert "cpu       0     -     1" in await skerry("namespace", "show", "team")
        assert "wine" in await skerry("namespace", "set", "team", "wine=3", code=1)
        assert "nothing to set" in await skerry("namespace", "set", "team", code=2)
        await skerry("namespace", "rm", "team")
        assert await listed() == []
        await skerry("run", str(tmp_path / "job.toml"), "--no-wait")
        assert [row["namespace"] for row in await listed()] == ["team"]
        assert "there is one in namespace team" in await skerry("job", "show", "web", code=1)

        await skerry("namespace", "set", "team", "replicas=3", "job-bytes=1Mi")
        refused = await skerry("job", "scale", "team/web", "4", code=1)
        assert "namespace team uses 3 of its share of 3 replicas, and needs 1 more [over-limit]" in refused
        assert "skerry namespace set team replicas=4" in refused
        shown = [line.split() for line in (await skerry("namespace", "show", "team")).splitlines()]
        assert ["replicas", "3", "3"] in shown
        await skerry("namespace", "set", "team", "replicas-")
        await skerry("job", "scale", "team/web", "4", "--no-wait")

"""Atomic submission and reads at a timestamp through the CLI, on three real replicas with commit wait."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from chaos.trace.reader import read_trace
from skerry.client.client import Client
from skerry.errors import ApiError
from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.replicas import ReplicaCluster

SETTINGS = {"SKERRY_CLOCK_COMMIT_WAIT": "true", "SKERRY_CLOCK_ERROR_MS": "50"}


async def test_jobs_are_submitted_together_and_read_at_their_timestamps(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 3, election_timeout_ms=600, more=SETTINGS) as replicas:
        await replicas.start()
        await replicas.whole()
        urls, cli = [replicas.url(name) for name in replicas.names], CliCluster(tmp_path)
        cli.environment |= {"SKERRY_ADDRESS": ",".join(urls), "SKERRY_TOKEN": replicas.api_token}
        jobs = [{"name": name, "command": ["/bin/true"]} for name in ("api", "web")]
        files = [tmp_path / f"{job['name']}.json" for job in jobs]
        for job, file in zip(jobs, files, strict=True):
            file.write_text(json.dumps(job | {"replicas": 2}))
        run = ("run", "--atomic", *map(str, files), "--if-version")

        async with Client(urls, token=replicas.api_token, timeout_s=30) as client:
            before_us = time.time_ns() // 1000
            first = await client.jobs.submit_all(jobs, expected_versions={"api": 0})
            assert before_us < first.timestamp_us < time.time_ns() // 1000
            refused = await asyncio.to_thread(cli.json, *run, "web=7", code=1)
            assert refused["error"]["code"] == "version-conflict"
            second = await asyncio.to_thread(cli.json, *run, "api=1")
            [changed_us] = {job["timestamp_us"] for job in second["jobs"]}
            shown = await asyncio.to_thread(cli.run, "job", "show", "web", "--at", str(changed_us - 1))
            assert "version 1" in shown.stdout, shown.stderr
            for at_us, code in ((before_us, "no-such-job"), (changed_us + 3600 * 10**6, "timestamp-in-future")):
                with pytest.raises(ApiError) as error:
                    await client.jobs.get_at("web", at_us)
                assert error.value.code == code
            assert (await client.jobs.get_at("api", time.time_ns() // 1000)).replicas == 2
            assert 50_000 in [row.clock_error_us for row in (await client.cluster.status()).replicas]
        for replica in replicas.replicas.values():
            await replica.stop(timeout_s=30)
    found = {invariant.name: invariant.ok for invariant in check_trace(read_trace(tmp_path / "trace")).invariants}
    assert [found[name] for name in ("external-consistency", "repeatable-reads", "atomic-submission")] == [True] * 3
    assert False not in found.values()

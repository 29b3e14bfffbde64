"""Chaos commands against a remote cluster: errors that are raised before any request is sent."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raft.messages import Lag
from scheduler.api.endpoints.status import not_ready_reason
from scheduler.model.responses.status import StatusResponse
from scheduler.replication.health import ReplicaStatus
from skerry.client.client import Client
from skerry.dev import control
from skerry.dev.control import RemoteCluster, find_apis
from skerry.errors import NoProcessControl, Unreachable, exit_code
from tests.support.api_calls import fake_response

NOWHERE = "127.0.0.1:9"


def skerry(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    clean = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
    return subprocess.run(
        [sys.executable, "-m", "skerry", *arguments],
        capture_output=True, text=True, timeout=60, env=clean | environment,
    )  # fmt: skip


def problem(ran: subprocess.CompletedProcess[str]) -> tuple[int, str]:
    return ran.returncode, json.loads(ran.stdout)["error"]["code"]


def test_scenario_with_process_faults_is_rejected_for_a_remote_cluster() -> None:
    ran = skerry("chaos", "run", "leader-killed", "--address", NOWHERE, "--token", "t" * 8, "-o", "json")
    assert problem(ran) == (2, "no-process-control")
    assert "leader-killed needs kill" in ran.stderr


def test_missing_chaos_proxy_is_a_usage_error() -> None:
    ran = skerry("chaos", "run", "minority-leader", "-o", "json", SKERRY_ADDRESS=NOWHERE, SKERRY_TOKEN="t" * 8)
    assert problem(ran) == (2, "usage")
    assert "--chaos-api" in ran.stderr


def test_missing_token_file_is_reported(tmp_path: Path) -> None:
    missing = str(tmp_path / "token")
    ran = skerry("status", "-o", "json", SKERRY_ADDRESS=NOWHERE, SKERRY_TOKEN_FILE=missing)
    assert problem(ran) == (2, "usage")
    assert missing in ran.stderr


async def test_every_process_fault_is_rejected_with_a_hint(tmp_path: Path) -> None:
    cluster = RemoteCluster({}, token="", chaos_api="", chaos_token=None, trace=tmp_path)
    for fault in (cluster.kill, cluster.start, cluster.pause, cluster.resume):
        with pytest.raises(NoProcessControl, match="n1") as refused:
            await fault("n1")
        assert refused.value.hint
        assert exit_code(refused.value) == 2
    assert await cluster.states() == {}


async def test_replica_that_is_down_is_inferred_only_if_that_is_unambiguous(monkeypatch: pytest.MonkeyPatch) -> None:
    class OnlyFirstResponds(Client):
        def __init__(self, urls: list[str], **options: Any) -> None:
            super().__init__(urls, **options)
            self.up = urls == ["https://up:1"]
            self.cluster.status = self.status

        async def status(self) -> StatusResponse:
            if not self.up:
                raise Unreachable("no response")
            replicas = [{"id": id} for id in ("n1", "n2", "n3")]
            return fake_response(StatusResponse, {"answered_by": "n1", "replicas": replicas})

    monkeypatch.setattr(control, "Client", OnlyFirstResponds)
    found = await find_apis(["other:1", "up:1", "n2:1"], "token", degraded=True)
    assert found == {"n1": "https://up:1", "n2": "https://n2:1", "n3": "https://other:1"}
    with pytest.raises(Unreachable, match="one:1 does not respond"):
        await find_apis(["up:1", "one:1", "two:1"], "token", degraded=True)
    with pytest.raises(Unreachable, match="n2:1 does not respond"):
        await find_apis(["up:1", "n2:1", "n3:1"], "token")


@pytest.mark.parametrize(
    ("row", "why"),
    [
        (ReplicaStatus("n1", "follower", 2, "n2", 7, 7), ""),
        (ReplicaStatus("n1", "leader", 2, "n1", 7, 7), ""),
        (ReplicaStatus("n1", "pre-candidate", 2, None, 7, 7), "knows no leader"),
        (ReplicaStatus("n1", "follower", 2, "n2", 7, 5), ""),
        (ReplicaStatus("n1", "follower", 2, "n2", 7, 5, lag=Lag.STATE), "applied 5 of 7"),
        (ReplicaStatus("n1", "follower", 2, "n2", 7, 7, lag=Lag.LOG), "has not stored"),
        (ReplicaStatus("n1", "follower", 2, "n2", 7, 7, can_append=False), "unable to append"),
        (ReplicaStatus("n1", "follower", 2, "n2", 7, 7, reaches_leader=False), "cannot reach the leader"),
        (ReplicaStatus("n1", "follower", 0, "n2", 0, 0), "applied nothing"),
    ],
)
def test_ready_means_that_a_replica_reaches_a_leader_and_makes_progress(row: ReplicaStatus, why: str) -> None:
    assert not_ready_reason(row) == "" if not why else why in not_ready_reason(row)

"""A replica that joins a running cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from cluster.config.loader import load
from scheduler.model.responses.members import MemberList
from skerry.cli.admin import join
from skerry.errors import Unreachable
from tests.support.api_calls import fake_response
from tests.support.fakes.client import FakeClient


class Client(FakeClient):
    """A fake cluster that responds only to the second attempt."""

    def __init__(self, *_: Any, **__: Any) -> None:
        self.asked = 0

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def list(self) -> MemberList:
        self.asked += 1
        if self.asked < 3:
            raise Unreachable("no answer from 192.0.2.1:7200")
        members = [{"id": "n1", "address": "192.0.2.1:7100"}, {"id": "n4", "address": "192.0.2.4:7100"}]
        return fake_response(MemberList, {"members": members})


async def test_waiting_for_the_cluster_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join, "Client", Client)
    flags = {
        "replica.id": "n4",
        "replica.data_dir": str(tmp_path / "n4"),
        "replica.listen_links": "192.0.2.4:7100",
        "replica.join": "192.0.2.1:7200",
        "security.link_token": "a-token-for-tests",
        "security.allow_clear_text": "true",
        "security.api_token": "a-token-for-tests",
    }
    said: list[str] = []
    joined = await join.join(load(flags=flags), said.append)
    assert joined.config.replica.peers == {"n1": "192.0.2.1:7100", "n4": "192.0.2.4:7100"}
    assert said == ["no answer from 192.0.2.1:7200; trying for up to 30 s"]


@pytest.mark.parametrize(("role", "observers"), [("observer", ()), ("voter", ("n4",))])
async def test_member_keeps_its_role_at_a_new_address(role: str, observers: tuple[str, ...]) -> None:
    client = AsyncMock()
    members = [{"id": "n4", "address": "192.0.2.4:7100", "role": role}]
    client.members.list.return_value = fake_response(MemberList, {"members": members})
    loaded = load(flags={"replica.id": "n4", "replica.observers": observers})
    await join._ensure_member(client, loaded, "192.0.2.9:7100", print, timeout_s=0)
    client.members.add.assert_awaited_once_with("n4", "192.0.2.9:7100", learner=role == "observer")

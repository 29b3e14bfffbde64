"""The chaos endpoint runs the readiness probes of all containers of an allocation."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agents.faults import endpoint
from agents.prestart.checks import Checks
from agents.sandboxer import events
from agents.sandboxer.protocol import MAIN, join_name
from scheduler.model.containers.task import ExecAction, Probe

NAMES = (join_name("a/db.0", MAIN), join_name("a/db.0", "proxy"), "a/db.1")


@pytest.mark.parametrize(("hung", "failure"), list(zip(NAMES, ("hangs", "hangs", ""), strict=True)))
async def test_each_container_of_the_allocation_is_probed(monkeypatch, hung, failure):
    async def run_action(client, record, action):
        return "hangs" if record.allocation == hung else ""

    monkeypatch.setattr(endpoint, "run_action", run_action)
    checks = msgspec.json.encode(Checks(probes={"readiness": Probe(exec=ExecAction(("check",)))})).decode()
    records = [SimpleNamespace(allocation=name, state=events.RUNNING, checks=checks) for name in NAMES]
    table = Mock()
    table.sandboxer().list = AsyncMock(return_value=records)
    assert await endpoint.ChaosEndpoint("token", table, *[Mock()] * 6)._probe("a/db.0") == failure

"""Only the targets of an experiment get the sync filter, and faults on other allocations are refused."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from agents.errors import FaultFailed
from agents.faults.protocol import Experiment, LeasedFault, ProcessFault
from agents.faults.syncs.faults import SyncFaults
from agents.sandboxer import events
from cluster.faults.effects import NodeEffect

EXPERIMENTS = Mock(of=lambda name: Experiment(sync_jobs=("run/db",)) if name.startswith("run/") else None)


@pytest.mark.parametrize(
    ("allocation", "driver", "has_filter", "is_refused"),
    [
        ("run/db.0", "process", True, False),
        ("run/db.0", "oci", True, False),
        ("run/db.0", "gvisor", False, True),
        ("run/web.0", "oci", False, False),
        ("default/db.0", "oci", False, False),
    ],
)
async def test_filter_depends_on_the_job_and_the_driver(allocation, driver, has_filter, is_refused):
    table, gate = Mock(), AsyncMock()
    table.sandboxer().list = AsyncMock(return_value=[Mock(allocation=allocation, state=events.RUNNING, is_pod=False)])
    gate.containers.return_value = {allocation} if has_filter else set()
    faults = SyncFaults(table, EXPERIMENTS, gate)
    launch = Mock(assignment=Mock(allocation=allocation), driver=driver)
    launch.spec = {}
    await faults.prestart(launch)
    assert ("sync_gate" in launch.spec) == has_filter
    assert (allocation in await faults.unreachable("run")) == is_refused


async def test_fault_outside_an_experiment_is_refused():
    fault = ProcessFault("disk", ("default/db.0",), NodeEffect(disk_hung=True))
    with pytest.raises(FaultFailed, match="not intercepted"):
        await SyncFaults(Mock(), EXPERIMENTS, Mock()).put("1", LeasedFault("f", 1000, processes=fault))

"""Faults that are injected by hand."""

from __future__ import annotations

from unittest import mock

import pytest

from chaos.backends.protocols import Allocation, Backend, Evidence
from chaos.errors import ChaosError
from chaos.faults.selectors import Roles
from chaos.faults.steps import Step
from skerry.dashboard.manual import ManualFaults

WEB = "default/web.0"


async def test_kill_is_not_shown_as_healed_if_the_allocation_does_not_start():
    cluster = mock.AsyncMock(unreached=lambda nodes: [])
    cluster.known_roles.return_value = Roles("n1", ("n1",), ("a1",))
    cluster.allocations.return_value = [Allocation(WEB, "a1", 1, "10.0.0.2", "running")]
    cluster.heal.return_value = Evidence({WEB: 1})
    cluster.wait_for_start.return_value = {WEB: "no image"}
    faults = ManualFaults(Backend("proxy", None, None, None, mock.Mock(), workloads=cluster), cluster)
    fault = await faults.inject(Step("0s", fault="kill", target="job:web"))
    with pytest.raises(ChaosError, match="did not start again: no image"):
        await faults.confirm(await faults.end(fault.id))
    assert (faults.active, fault.is_healed) == ([], False)
    assert "no image" in fault.notes[-1]

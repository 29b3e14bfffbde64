"""Rerun the transport and HTTP tests on uvloop, which replicas use.

uvloop's transports differ from asyncio's in their base classes and in how they abort.
"""

from __future__ import annotations

import asyncio
import inspect

import pytest
import uvloop

from tests.integration.cluster.http import test_server
from tests.integration.raft.transport import test_delivery, test_hostile_peers, test_partitions
from tests.support.budget import sample

SLOW = {
    "test_a_cut_of_one_direction_leaves_the_other_open",
    "test_a_long_cut_that_leaves_connections_hanging_heals_at_once",
    "test_requests_into_a_partition_end_as_unknown_and_soon",
}
"""Seconds each; what they prove does not depend on the loop."""

SCENARIOS = [
    function
    for module in (test_delivery, test_partitions, test_hostile_peers, test_server)
    for name, function in sorted(vars(module).items())
    if name.startswith("test_") and name not in SLOW and not inspect.signature(function).parameters
]


WAITING = ("test_hanging_dials_during_a_cut", "test_a_connection_that_hangs")
"""Scenarios that wait for seconds. CI runs them only on asyncio's loop."""
IN_CI = [scenario for scenario in SCENARIOS if not scenario.__name__.startswith(WAITING)]


@pytest.mark.parametrize("scenario", sample(SCENARIOS, IN_CI), ids=lambda scenario: scenario.__name__)
def test_passes_on_uvloop(scenario):
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await scenario()

    uvloop.run(bounded())

"""A crowd of returning nodes cannot fill the log faster than a replica applies it."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from benchmarks.submit.nodes import node_hello
from scheduler.leases.table import LeaseTiming
from scheduler.model.networking.network import ClusterNetwork
from scheduler.sessions.handshake import REGISTRATIONS_MAX, TURN_S, Handshake
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.virtual_loop import run_virtually


def test_lost_nodes_take_turns_and_do_not_hold_up_a_live_node() -> None:
    live, *lost = (f"node-{number}" for number in range(3 * REGISTRATIONS_MAX))
    world = SchedulerWorld(live, *lost)
    world.lose(*lost)
    proposer = Mock(barrier=AsyncMock(), propose=AsyncMock(return_value=Mock(result=Mock(code=""))))
    applied = asyncio.Event()
    handshake = Handshake(
        replica="n1",
        state=world.state,
        proposer=proposer,
        gate=Mock(),
        cluster_id=lambda: "cluster",
        leader=lambda: "n1",
        wait_applied=lambda index, timeout_s: applied.wait(),
        wall_ms=lambda: world.now_ms,
        timing=Mock(LeaseTiming),
        network=ClusterNetwork(),
        revert_guard=None,
        check_open=lambda: None,
    )

    async def connect(node: str) -> None:
        await handshake.begin(Mock(receive=AsyncMock(return_value=node_hello(node, realistic=True))), Mock())

    async def main() -> None:
        crowd = asyncio.gather(*map(connect, [*lost, live]), return_exceptions=True)
        await asyncio.sleep(TURN_S + 1)
        assert [call.args[0].node for call in proposer.propose.call_args_list] == [*lost[:REGISTRATIONS_MAX], live]
        applied.set()
        refused = lost[REGISTRATIONS_MAX:]
        assert [error.code for error in await crowd if error] == ["overloaded"] * len(refused)
        await asyncio.gather(*map(connect, refused))

    run_virtually(main())

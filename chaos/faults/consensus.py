"""Faults that aim at a change of Raft's leader or members."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from chaos.faults.base import Control, Fault, WatchingFault
from chaos.faults.network import Isolate
from chaos.faults.process import Power
from cluster.faults.effects import NodeEffect

LEADER_POLL_S: Final = 0.01
TRANSFER_WAIT_S: Final = 0.15
"""How long ``interrupt-transfer`` waits for the transfer target to campaign."""
CAMPAIGN_POLL_S: Final = 0.000_2
"""Polling interval for that campaign. It is below the minimum latency of a vote request."""


class KillSuccessor(WatchingFault, frozen=True):
    """Isolate the leader until a successor is elected. Then reconnect it and cut the successor's power.

    This produces an election between a longer log and a newer log.
    """

    name = "kill-successor"
    group = "leaders"
    implied_target = "leader"
    is_self_directed = True
    lasts = "most"
    values = {"after": ("20ms", "100ms", "400ms")}
    after_ms: int = 0

    async def watch(self, control: Control) -> None:
        await control.inject(Isolate(), control.nodes)
        others = [name for name in control.simulator.replicas if name not in control.nodes]
        while (successor := control.simulator.leader()) not in others:  # noqa: ASYNC110  there is no event to await
            await asyncio.sleep(LEADER_POLL_S)
        await asyncio.sleep(self.after_ms / 1000)
        await control.heal()
        await control.inject(Power(), [successor])


class InterruptTransfer(WatchingFault, frozen=True):
    """Transfer leadership, and isolate the old leader just as its successor campaigns.

    The old leader then keeps acting as leader while its successor is already elected.
    """

    name = "interrupt-transfer"
    group = "leaders"
    implied_target = "leader"
    is_self_directed = True

    async def watch(self, control: Control) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(control.simulator.transfer(control.nodes[0]))
            with suppress(TimeoutError):
                async with asyncio.timeout(TRANSFER_WAIT_S):
                    while not control.simulator.is_contested():  # noqa: ASYNC110  there is no event to await
                        await asyncio.sleep(CAMPAIGN_POLL_S)
            await control.inject(Isolate(), control.nodes)


class AddMember(Fault, frozen=True):
    """Add an extra replica, and remove it at the end."""

    name = "add-member"
    group = "members"
    sentence = "{node} started joining the cluster"
    implied_target = ""
    is_self_directed = True
    lasts = "long"
    values = {"role": ("learner",)}
    role_is_learner: int = 0

    def effect(self) -> NodeEffect:
        return NodeEffect(joined_as="learner" if self.role_is_learner else "voter")

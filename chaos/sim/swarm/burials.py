from __future__ import annotations

import asyncio
from itertools import cycle
from typing import Any, Final, Protocol

from chaos.scenario.backend import Api, Emitter, NotSent, Unanswered
from chaos.sim.swarm.errands import NodeLoss
from scheduler.model import OUT_OF_SERVICE

ASK_S: Final = 3.0
PAUSE_S: Final = 0.5


class Machines(Protocol):
    """A cluster whose machines can be retired."""

    def depart(self, name: str) -> None:
        """Power a machine off permanently."""
        ...


class Undertaker:
    """Power a node off permanently, then remove it or taint it as out of service."""

    def __init__(self, node_loss: NodeLoss | None, api: Api, machines: Machines, trace: Emitter) -> None:
        self._node_loss = node_loss
        self._api = api
        self._machines = machines
        self._trace = trace
        self._told: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Power the node off at its planned time, and start reporting the loss in the background."""
        if self._node_loss is None:
            return
        await asyncio.sleep(self._node_loss.at_ms / 1000)
        node = self._node_loss.node
        self._machines.depart(node)
        by, args = {"rule": "simulator"}, {"fault": "power-agent"}
        self._trace.emit("fault", id=f"node-loss:{node}", kind="kill", target=node, args=args, by=by)
        self._told = asyncio.get_running_loop().create_task(self._tell(self._node_loss))

    async def settled(self, within_s: float) -> bool:
        """Return whether the cluster accepted the report within this time."""
        if self._told is not None:
            await asyncio.wait([self._told], timeout=within_s)
        return self._told is None or self._told.done()

    async def _tell(self, node_loss: NodeLoss) -> None:
        body: dict[str, Any] = {} if node_loss.removed else {"put": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}
        path = f"/v1/nodes/{node_loss.node}/{'remove' if node_loss.removed else 'taints'}"
        for replica in cycle(self._api.replicas):
            try:
                answer = await self._api.ask(replica, path, body=body, timeout_s=ASK_S)
                if answer.status in (200, 404):  # 404: an earlier attempt removed the node, but its response was lost
                    return
            except (NotSent, Unanswered):
                pass
            await asyncio.sleep(PAUSE_S)

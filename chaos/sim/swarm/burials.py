from __future__ import annotations

import asyncio
from itertools import cycle
from typing import Any, Final, Protocol

from chaos.scenario.backend import Api, Emitter, NotSent, NoResponse
from chaos.sim.swarm.errands import NodeLoss
from scheduler.model import OUT_OF_SERVICE

NODE_LOSS_TIMEOUT_S: Final = 3.0
NODE_LOSS_RETRY_S: Final = 0.5


class RetirableMachines(Protocol):
    """A cluster whose machines can be retired."""

    def retire(self, name: str) -> None:
        """Power a machine off permanently."""
        ...


class NodeLossWorkload:
    """Power a node off permanently, then remove it or taint it as out of service."""

    def __init__(self, node_loss: NodeLoss | None, api: Api, machines: RetirableMachines, trace: Emitter) -> None:
        self._node_loss = node_loss
        self._api = api
        self._machines = machines
        self._trace = trace
        self._reporting: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Power the node off at its planned time, and start reporting the loss in the background."""
        if self._node_loss is None:
            return
        await asyncio.sleep(self._node_loss.at_ms / 1000)
        node = self._node_loss.node
        self._machines.retire(node)
        by, args = {"rule": "simulator"}, {"fault": "power-agent"}
        self._trace.emit("fault", id=f"node-loss:{node}", kind="kill", target=node, args=args, by=by)
        self._reporting = asyncio.get_running_loop().create_task(self._report(self._node_loss))

    async def settled(self, within_s: float) -> bool:
        """Return whether the cluster accepted the report within this time."""
        if self._reporting is not None:
            await asyncio.wait([self._reporting], timeout=within_s)
        return self._reporting is None or self._reporting.done()

    async def _report(self, node_loss: NodeLoss) -> None:
        body: dict[str, Any] = {} if node_loss.removed else {"put": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}
        path = f"/v1/nodes/{node_loss.node}/{'remove' if node_loss.removed else 'taints'}"
        for replica in cycle(self._api.replicas):
            try:
                response = await self._api.request(replica, path, body=body, timeout_s=NODE_LOSS_TIMEOUT_S)
                if response.status in (200, 404):  # 404: an earlier attempt removed the node, but its response was lost
                    return
            except (NotSent, NoResponse):
                pass
            await asyncio.sleep(NODE_LOSS_RETRY_S)

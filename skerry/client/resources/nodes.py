"""Inspect nodes, take them out of service, and set their labels, taints and facts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import quote

from cluster.serialization.encoding import if_set
from scheduler.model.features.sites import NodeFactsResponse
from scheduler.model.responses.nodes import NodeList, NodeProbeResponse, NodeResponse, NodeWriteResponse
from skerry.client.resources.resource import Resource

PROBE_S = 10.0
"""How long a replica may wait for a node that pings others."""


class Nodes(Resource):
    """The methods of ``client.nodes``."""

    async def list(self, *, prefix: str = "", limit: int | None = None) -> NodeList:
        """List all nodes, or those whose name starts with `prefix`."""
        return await self._transport.get_pages("/v1/nodes", "nodes", {"prefix": prefix}, limit, returns=NodeList)

    async def get(self, node: str) -> NodeResponse:
        """Get one node with all its allocations."""
        return await self._transport.get_pages(_node_path(node), "allocations", returns=NodeResponse)

    async def probe(self, node: str, peers: Sequence[str]) -> NodeProbeResponse:
        """Have a node ping up to 8 others through the workload network. Returns its ``mtu`` and the ``paths``."""
        return await self._transport.call(
            "POST", f"{_node_path(node)}/probe", {"peers": list(peers)}, extra_s=PROBE_S, returns=NodeProbeResponse
        )

    async def cordon(self, node: str, *, on: bool = True) -> NodeWriteResponse:
        """Mark a node as unschedulable, or as schedulable again if `on` is False."""
        return await self._transport.write(
            f"{_node_path(node)}/{'cordon' if on else 'uncordon'}", {}, returns=NodeWriteResponse
        )

    async def drain(self, node: str, *, live: bool = False) -> NodeWriteResponse:
        """Cordon a node and move its services, as fast as each job allows.

        With `live`, the cluster first migrates the allocations that can keep their memory. `get` shows the progress as
        ``live_drain``.
        """
        return await self._transport.write(
            f"{_node_path(node)}/drain", {}, query={"live": "true"} if live else None, returns=NodeWriteResponse
        )

    async def remove(self, node: str) -> NodeWriteResponse:
        """Remove a lost node permanently and reschedule its allocations."""
        return await self._transport.write(f"{_node_path(node)}/remove", {}, returns=NodeWriteResponse)

    async def label(
        self, node: str, *, put: Mapping[str, str] | None = None, remove: Sequence[str] = ()
    ) -> NodeWriteResponse:
        """Add labels to a node, and remove labels by key."""
        return await self._transport.write(
            f"{_node_path(node)}/labels", if_set(put=dict(put or {}), remove=list(remove)), returns=NodeWriteResponse
        )

    async def taint(
        self, node: str, *, put: Sequence[Mapping[str, str]] = (), remove: Sequence[Mapping[str, str]] = ()
    ) -> NodeWriteResponse:
        """Add taints ``{key, value, effect}`` to a node, and remove taints by ``{key, effect}``."""
        body = if_set(put=[dict(taint) for taint in put], remove=[dict(taint) for taint in remove])
        return await self._transport.write(f"{_node_path(node)}/taints", body, returns=NodeWriteResponse)

    async def set_facts(
        self, nodes: Sequence[str], facts: Mapping[str, Any], *, clear: bool = False
    ) -> NodeFactsResponse:
        """Set some of ``{site, price: {per_hour, billing}, power: {watts}}``. With `clear`, remove the others."""
        return await self._transport.call(
            "POST",
            "/v1/node-facts",
            {"nodes": list(nodes), **if_set(facts=dict(facts), clear=clear)},
            returns=NodeFactsResponse,
        )


def _node_path(node: str) -> str:
    return f"/v1/nodes/{quote(node, safe='')}"

"""Compare what the majority believes to run on each node with what the node's own agent says.

The dashboard's connections bypass the injected faults, so it can ask a node that is cut off from the replicas.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from agents.faults.protocol import LocalAllocation
from chaos.backends.protocols import LiveBackend
from chaos.report.picture.state import Belief, Copy, CopyState, drawn_copies
from cluster.errors import SkerryError
from scheduler.model.provisional import is_provisional
from scheduler.model.responses.allocations import Attempt
from scheduler.model.responses.nodes import NodeResponse
from scheduler.model.responses.status import StatusResponse

NODES_MAX: Final = 20
PER_NODE_MAX: Final = 200
"""Each poll reads every node's allocations. Those of a larger cluster are only counted."""
TIMEOUT_S: Final = 2.0

Listings = Mapping[str, Sequence[LocalAllocation] | None]
"""By node, what its agent lists, or None if it does not respond. A node that cannot be asked is absent."""


async def read_copies(backend: LiveBackend, status: StatusResponse) -> list[Copy] | None:
    """Return the copies on all nodes, or None if there are too many or the replica of `status` does not list them."""
    if status.next_token or len(status.nodes) > NODES_MAX:
        return None
    if any(node.allocations > PER_NODE_MAX for node in status.nodes):
        return None

    async def believed(node: str) -> NodeResponse | None:
        path = f"/v1/nodes/{node}?stale=true&limit={PER_NODE_MAX}"
        try:
            response = await backend.api.request(status.answered_by, path, timeout_s=TIMEOUT_S)
            return response.decode(NodeResponse) if response.status == 200 else None
        except (SkerryError, OSError):
            return None

    # The agents are asked second. A new attempt then appears as not running yet, and not as unknown to the majority.
    responses = await asyncio.gather(*(believed(node.id) for node in status.nodes))
    beliefs = {response.id: response.allocations for response in responses if response and not response.next_token}
    if len(beliefs) < len(responses):
        return None
    try:
        listings: Listings = {} if backend.workloads is None else await backend.workloads.by_node()
    except (SkerryError, OSError):
        listings = {}
    return compare(beliefs, listings)


def compare(beliefs: Mapping[str, Sequence[Attempt]], listings: Listings) -> list[Copy]:
    """Return the copies that either side knows of. `beliefs` has the live attempts by node."""
    copies = []
    for node, attempts in beliefs.items():
        believed: dict[tuple[str, int], Belief] = {
            (attempt.id, attempt.epoch): "unknown" if attempt.state == "unknown" else "running" for attempt in attempts
        }
        listed = {(local.id, local.epoch): local for local in listings.get(node) or ()}
        unlisted: CopyState = "believed" if node not in listings else "unknown" if listings[node] is None else "down"
        for key in sorted({*believed, *listed}):
            state = _state(listed[key]) if key in listed else unlisted
            belief = believed.get(key, "none")
            copies.append(Copy(key[0], node, state, belief, is_provisional(key[1]) and belief == "none"))
    return drawn_copies(copies)


def _state(local: LocalAllocation) -> CopyState:
    if local.state in ("running", "paused"):
        return "running"
    return "fenced" if local.is_fenced else "down"

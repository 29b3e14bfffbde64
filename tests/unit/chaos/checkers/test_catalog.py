"""The catalog checker knows which copies may serve as last known endpoints."""

from __future__ import annotations

import pytest

from chaos.checkers.catalog import published_endpoints
from chaos.trace.events import trace_of
from scheduler.model.provisional import PROVISIONAL_BASE
from tests.support.traces.builder import ALL, TraceBuilder
from tests.support.traces.long_run import records

ALLOCATION = "default/web.0"
ADOPTED_EPOCH = PROVISIONAL_BASE + 1


@pytest.mark.parametrize("is_replaced_while_lost", [True, False])
def test_copy_adopted_on_a_lost_node_is_surplus_only_if_it_is_replaced_there(is_replaced_while_lost: bool) -> None:
    made = TraceBuilder()
    for name in (*ALL, "a1"):
        made.start(name, f"{name}-1")
    made.elect("n1", list(ALL))
    bind = {"do": "bind", "allocation": ALLOCATION, "job": "default/web", "ports": []}
    replacement = ("place", {**bind, "node": "a2", "epoch": 4})
    node_returns = ("node", {"do": "register", "node": "a1"})
    for change in (
        ("node", {"do": "lost", "node": "a1"}),
        ("place", {**bind, "node": "a1", "epoch": ADOPTED_EPOCH}),
        *((replacement, node_returns) if is_replaced_while_lost else (node_returns, replacement)),
        ("status", {"node": "a1", "reports": [[ALLOCATION, ADOPTED_EPOCH, 1, "running"]]}),
    ):
        index = made.append_and_commit(list(ALL), [change])
    endpoint = [ALLOCATION, ADOPTED_EPOCH, "a1", "10.192.0.2", "", "last-known"]
    made.emit("a1", "catalog", generation=1, index=index, endpoints=[endpoint], gone_endpoints=[], services=[])

    assert published_endpoints(trace_of(records(made))).ok is is_replaced_while_lost

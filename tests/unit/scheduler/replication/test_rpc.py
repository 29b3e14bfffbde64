"""Typed requests to the leader and to all replicas."""

from __future__ import annotations

from functools import partial

import pytest

from cluster.errors import NoQuorum
from scheduler.replication.proposals import BadRpc
from tests.support.scheduler.linked_replicas import LinkedReplicas


async def greet(replica: str, request: str) -> object:
    return 0 if replica == "n4" else f"{request} {replica}"


async def test_failures_are_reported_by_replica() -> None:
    linked = LinkedReplicas("n1", "n2", "n3", "n4")
    rpcs = [replicas.add_rpc("greet", str, str, partial(greet, name)) for name, replicas in linked.by_id.items()]
    linked.down = {"n3"}
    responses, errors = await rpcs[0].ask_all("hello")
    assert responses == {"n1": "hello n1", "n2": "hello n2"}
    assert {replica: error.code for replica, error in errors.items()} == {"n3": "overloaded", "n4": "bad-call"}

    assert [await rpc.ask_leader("hello") for rpc in rpcs] == ["hello n1"] * 4
    for leader in (None, "n3", "n4"):
        linked.leader = leader
        with pytest.raises(NoQuorum):
            await rpcs[0].ask_leader("hello")
    for method in ("greet", "unknown"):
        with pytest.raises(BadRpc):
            await linked.by_id["n1"].serve("n2", method, b"\x01")

"""Redis loses an acknowledged write in a failover, unless the client waits for a replica. See docs/guides/pytest.md."""

import pytest
import redis


@pytest.mark.parametrize("copies", [0, 1], ids=["default", "control"])
def test_failover_keeps_acknowledged_writes(skerry, copies):
    system = skerry.deploy("redis.yaml")
    # From the primary's own node, the test still reaches it when it is isolated.
    primary = redis.Redis(*system.address("job:redis/0", 6379, via="node"))
    replica = redis.Redis(*system.address("job:redis/1", 6379))

    acknowledged = {b"before"}
    primary.sadd("orders", "before")
    assert primary.wait(1, timeout=4000) == 1

    with system.fault("isolate", target="job:redis/0"):
        with system.step("write to the primary"):
            primary.sadd("orders", "during")
            if primary.wait(copies, timeout=1000) >= copies:
                acknowledged.add(b"during")
        with system.step("promote the replica"):
            replica.replicaof("NO", "ONE")

    assert acknowledged <= replica.smembers("orders")

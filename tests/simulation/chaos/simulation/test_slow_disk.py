"""A leader with a slow disk is reported and gives up leadership."""

from __future__ import annotations

import pytest

from chaos.simulation.net.links import MS
from testbed.sim.failovers import FailoverCluster
from testbed.sim.settings import quiet


@pytest.mark.soak
def test_slow_disk_is_reported_and_its_replica_stops_leading() -> None:
    trio = FailoverCluster(1, seed=4)
    with quiet(), trio.world:
        trio.start()
        trio.world.run_for(2)
        trio.writing = True
        [(_, slow)] = trio.led
        trio.world.hosts[slow].storage.extra_ns = 60 * MS
        trio.world.run_for(30)
        assert len(trio.led) == 2
        leader = trio.led[-1][1]
        assert leader != slow
        assert f"the disk of {slow} is slow" in trio.live[leader].status.cluster_health.own().warning
        writes = len(trio.acknowledged)
        trio.world.run_for(1)
        assert len(trio.acknowledged) > writes + 20

"""Run the transport's tests on uvloop too."""

from __future__ import annotations

from tests.support.event_loops import loop_factories


def pytest_asyncio_loop_factories(config, item):
    return loop_factories(item, uvloop_files={"test_delivery.py", "test_hostile_peers.py", "test_partitions.py"})

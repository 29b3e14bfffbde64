"""Fixtures of the tests with a real sandboxer."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from testbed.sandboxer.drivers import DRIVERS
from testbed.sandboxer.rig import Rig
from tests.support.budget import sample


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=sample(DRIVERS, in_ci=set(DRIVERS) - {"microvm"}))
async def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Rig]:
    """A sandboxer for each driver, which the tests of a module share."""
    rig = Rig(tmp_path_factory.mktemp("drivers"), f"d{os.getpid()}", driver=request.param)
    try:
        await rig.connect()
        assert rig.client.hello.drivers[rig.driver] == ""
        yield rig
    finally:
        await rig.end()

"""Run the transport and HTTP tests on uvloop, which replicas use, as well as on asyncio's loop.

uvloop's transports differ from asyncio's in their base classes and in how they abort.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable

import pytest
import uvloop

from tests.support.budget import SOAK

SLOW = {
    "test_a_cut_of_one_direction_leaves_the_other_open",
    "test_a_long_cut_that_leaves_connections_hanging_heals_at_once",
    "test_requests_into_a_partition_end_as_unknown_and_soon",
}
"""Tests that take seconds, and whose results do not depend on the loop."""
WAITING = ("test_hanging_dials_during_a_cut", "test_a_connection_that_hangs")
"""Prefixes of tests that wait for seconds. CI runs them only on asyncio's loop."""


def loop_factories(test: pytest.Function, uvloop_files: set[str]) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Return the loops for a test, by name. The tests in `uvloop_files` that take no arguments run on both."""
    factories = {"asyncio": asyncio.new_event_loop}
    takes_arguments = bool(inspect.signature(test.function).parameters)
    too_slow = test.name in SLOW or (test.name.startswith(WAITING) and not SOAK)
    if test.path.name in uvloop_files and not takes_arguments and not too_slow:
        factories["uvloop"] = uvloop.new_event_loop
    return factories

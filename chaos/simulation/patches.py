"""Patch the standard library's time and randomness functions for the duration of a simulation.

Production code gets its clock and RNG injected, but libraries such as aiohttp do not. A module imported during a
simulation may keep a patched function, so the time functions fall back to the real clock afterwards.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, Final

import aiohappyeyeballs.impl
import aiohttp.connector
from aiohttp.client_proto import ResponseHandler

from chaos.simulation.loop.incarnation import INCARNATION
from chaos.simulation.loop.tasks import HASH_COUNTER, SimTask
from chaos.simulation.net.streams import SimSocket
from cluster.net import connector

BOOT_CLOCKS: Final = frozenset(
    {time.CLOCK_BOOTTIME, time.CLOCK_MONOTONIC, time.CLOCK_MONOTONIC_RAW, getattr(time, "CLOCK_UPTIME_RAW", -1)}
)


def _now_ns() -> int:
    return INCARNATION.get().clock.now_ns()


def _wall_ns() -> int:
    return INCARNATION.get().clock.wall_ns()


def _now() -> float:
    return INCARNATION.get().clock.now_ns() / 1e9


def _wall() -> float:
    return INCARNATION.get().clock.wall_ns() / 1e9


def _deterministic_hash(self: Any) -> int:
    """Return a deterministic hash, for objects that libraries keep in sets."""
    number: int | None = self.__dict__.get("_sim_number")
    if number is None:
        number = self.__dict__["_sim_number"] = HASH_COUNTER.next()
    return number


def _sleep(seconds: float) -> None:
    raise RuntimeError("time.sleep would block the whole simulated world")


class Patches:
    """Install and remove the patches.

    Args:
        rng: Backs the global `random`, `os.urandom` and `uuid` functions.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._undo = ExitStack()
        self._cpu_clock: Callable[[int], int] = time.clock_gettime_ns

    def apply(self) -> None:
        """Install the patches."""
        rng = self._rng
        self._undo.callback(random.setstate, random.getstate())
        random.seed(rng.getrandbits(64))
        for name, function in (
            ("time", _wall),
            ("time_ns", _wall_ns),
            ("monotonic", _now),
            ("monotonic_ns", _now_ns),
            ("perf_counter", _now),
            ("perf_counter_ns", _now_ns),
            ("clock_gettime", lambda clock: self._clock_ns(clock) / 1e9),
            ("clock_gettime_ns", self._clock_ns),
            ("sleep", _sleep),
        ):
            self._set(time, name, function)
        self._set(os, "urandom", rng.randbytes)
        self._set(random, "_urandom", rng.randbytes)
        self._set(uuid, "uuid4", self._uuid)
        self._set(uuid, "uuid1", self._uuid)
        self._set(asyncio, "Task", SimTask)  # aiohttp calls it by name on Python 3.12 and later
        self._set(aiohttp.connector, "monotonic", _now)  # used for the age of DNS cache entries
        self._set(ResponseHandler, "__hash__", _deterministic_hash)  # a connector keeps its connections in a set
        self._set(aiohappyeyeballs.impl, "socket", SimpleNamespace(socket=SimSocket))
        self._set(connector, "_TransportSocket", SimSocket)

    def undo(self) -> None:
        """Remove the patches in reverse order."""
        self._undo.close()

    def _set(self, owner: Any, name: str, value: Any) -> None:
        self._undo.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    def _clock_ns(self, clock: int) -> int:
        if clock == time.CLOCK_REALTIME:
            return _wall_ns()
        return _now_ns() if clock in BOOT_CLOCKS else self._cpu_clock(clock)

    def _uuid(self, *fields: Any) -> uuid.UUID:
        return uuid.UUID(int=self._rng.getrandbits(128), version=4)

"""Find out which keys the clients of a set or log keep apart.

A client may ignore the key in some of its operations, or its system may have only the table or topic ``k0``. On several
keys, it would seem to lose and invent values. So the trial has its own connections, and its results are not judged.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from chaos.history.jepsen import Op
from chaos.system.connections import Outcome, Request
from chaos.system.generators.readable import ReadableGenerator
from chaos.system.pool import KEY, PROBE_RETRY_S, TIMEOUT_FACTOR_MAX, Process
from chaos.verdict.stalls import now_s

KEY_TIMEOUT_S: Final = 5.0
"""How long a key may take to accept a write, and again to show it."""
TRIAL_S_MAX: Final = 60.0


class _Unfit(Exception):
    """The clients cannot work with several keys. The message says what was seen."""


class KeyTrial:
    """Write to further keys after the warm-up, and look where the values appear."""

    def __init__(self, generator: ReadableGenerator) -> None:
        self._generator = generator
        self._pool = generator.pool
        self._write_function = generator.model.writes[0]
        self._processes: dict[tuple[str, str], Process] = {}
        """By function and allocation."""
        self._request_numbers = itertools.count(1)
        self._writes: list[Op] = []
        self._readable: set[str] = set()
        self._polled: set[int] = set()
        self._failure = ""

    async def run(self, count: int) -> tuple[list[str], str]:
        """Return up to `count` further keys that work, and why there are fewer."""
        candidates = [f"k{number + 1}" for number in range(max(2, count))]  # the trial of polls needs two
        keys: list[str] = []
        try:
            async with asyncio.timeout(TRIAL_S_MAX):
                keys = (await self._try(candidates))[:count]
        except _Unfit as unfit:
            self._failure = str(unfit)
        except TimeoutError:
            self._failure = f"a trial of further keys took more than {TRIAL_S_MAX:g} s"
        finally:
            self._record_writes(keys)
            await asyncio.gather(*map(self._pool.disconnect, self._processes.values()))
        return keys, self._failure if len(keys) < count else ""

    async def _try(self, candidates: Sequence[str]) -> list[str]:
        await self._read(candidates[0])  # most clients that ignore the key show it here, before any write
        written = await _keys_that_pass(self._write, candidates)
        if not written:
            return []
        if not await _keys_that_pass(self._read, written):
            raise _Unfit(f"no read of {written[0]} returned what was written to it")
        # The client does use the key. So a key that lacks its value stays in the test: the system may have lost it.
        keys = [key for key in written if key in self._readable]
        keys = await self._served_like_first_key(keys)
        if self._generator.pollers:
            # The newer entry comes first, so that a poller with one revision for all keys misses the older one.
            acknowledged = [write.key for write in self._writes if write.type == "ok" and write.key in keys]
            await self._try_polls(acknowledged[::-1][:2])
        return keys

    async def _served_like_first_key(self, keys: list[str]) -> list[str]:
        """Drop the keys that a member refuses although it serves ``k0``. The final reads would accuse that member."""

        async def is_served(allocation: str, key: str) -> bool:
            return (await self._perform("read", key, allocation)).type == "ok"

        async def refused_by(allocation: str) -> set[str]:
            served = await _keys_that_pass(partial(is_served, allocation), [KEY, *keys])
            return set(keys).difference(served) if KEY in served else set()

        others = sorted(self._pool.working["read"])[1:]
        refused = set().union(*await asyncio.gather(*map(refused_by, others)))
        return [key for key in keys if key not in refused]

    async def _try_polls(self, keys: list[str]) -> None:
        """Check that a poller keeps a position for each key, also when it returns to one."""
        if len(keys) > 1 and all([await _keys_that_pass(self._poll, [key]) for key in keys]):
            await _keys_that_pass(self._write, keys[:1])
            if await _keys_that_pass(self._poll, keys[:1]):
                return
        raise _Unfit("one process could not poll two keys")

    async def _write(self, key: str) -> bool:
        return (await self._perform(self._write_function, key)).type == "ok"

    async def _read(self, key: str) -> bool:
        outcome = await self._perform("read", key)
        if outcome.type != "ok":
            return False
        self._check_values("read", key, outcome.value)
        if any(write.key == key for write in self._writes):
            self._readable.add(key)
        return bool(outcome.value)

    async def _poll(self, key: str) -> bool:
        outcome = await self._perform("poll", key)
        connection = self._process("poll").connection
        if connection is None:  # a new one would not show how it goes from one key to the next
            raise _Unfit(self._failure)
        entries = outcome.value or []
        self._check_values("poll", key, entries)
        if self._polled.intersection(entries):
            raise _Unfit(f"a poll of {key} started again after one of another key")
        connection.polled[key] += len(entries)
        self._polled.update(entries)
        return all(write.value in self._polled for write in self._writes if (write.key, write.type) == (key, "ok"))

    def _check_values(self, function: str, key: str, values: list[int]) -> None:
        if not {write.value for write in self._writes if write.key == key}.issuperset(values):
            raise _Unfit(f"a {function} of {key} returned the values of another key")

    def _process(self, function: str, allocation: str = "") -> Process:
        """Return the trial's process, by default in the first allocation where the function has worked."""
        allocation = allocation or min(self._pool.working[function])
        return self._processes.setdefault((function, allocation), Process(allocation, (function,)))

    async def _perform(self, function: str, key: str, allocation: str = "") -> Outcome:
        pool = self._pool
        process = self._process(function, allocation)
        connection = await pool.connect(process)
        value = self._generator.step(function, key).argument
        timeout_s = pool.timeout_s * (TIMEOUT_FACTOR_MAX if connection.must_start_program else 2)
        outcome = Outcome("info", error="the harness stopped waiting")
        try:
            outcome = await connection.perform(Request(next(self._request_numbers), function, key, value), timeout_s)
        finally:
            if function == self._write_function and outcome.type != "fail":
                self._writes.append(Op(0, outcome.type, function, value, key, None, outcome.error, process.allocation))
        if outcome.type != "ok":
            self._failure = f"the {function} on {key} failed: {outcome.describe()}"
        if outcome.type == "info":
            await pool.disconnect(process)
        return outcome

    def _record_writes(self, keys: Sequence[str]) -> None:
        """Add the writes to the history, because later reads return their values."""
        for write in self._writes:
            completion = replace(write, process=next(self._pool.process_numbers))
            if write.key not in keys:
                error = f"sent with the key {write.key}, which the client may ignore"
                completion = replace(completion, type="info", key=KEY, error=error)
            self._pool.record(replace(completion, type="invoke", error=""))
            self._pool.record(completion)


async def _keys_that_pass(attempt: Callable[[str], Awaitable[bool]], keys: Sequence[str]) -> list[str]:
    """Return the keys on which an attempt succeeds, at once or within `KEY_TIMEOUT_S`."""
    pending = [key for key in keys if not await attempt(key)]
    until_s, pause_s = now_s() + KEY_TIMEOUT_S, PROBE_RETRY_S
    while pending and now_s() < until_s:
        await asyncio.sleep(pause_s)
        pause_s *= 1.5
        pending = [key for key in pending if not await attempt(key)]
    return [key for key in keys if key not in pending]

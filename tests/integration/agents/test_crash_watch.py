"""A crash watch on the real kernel admits to lost events and expires."""

import asyncio
import mmap
import os
import threading
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agents.faults.crashes import kernel, watch

pytestmark = pytest.mark.root


def new_watches() -> watch.CrashWatches:
    main = SimpleNamespace(pid=os.getpid(), allocation="run/db.0", exit=None, started_unix_ms=0, ran_ms=0)
    return watch.CrashWatches(AsyncMock(return_value=[main]))


async def test_crash_is_reported_once_and_only_to_its_namespace():
    watches = new_watches()
    for namespace in ("run", "other"):
        assert not (await watches.read(namespace)).gap
    child = await asyncio.create_subprocess_exec("sh", "-c", "ulimit -c 0; kill -SEGV $$")
    await child.wait()
    assert [len((await watches.read(namespace)).crashes) for namespace in ("other", "run", "run")] == [0, 1, 0]
    watches._events.close()


async def test_full_buffer_is_a_gap_and_an_expired_watch_frees_the_buffers(monkeypatch):
    monkeypatch.setattr(kernel, "RING_BYTES", mmap.PAGESIZE)
    monkeypatch.setattr(watch, "LEASE_S", 0)
    watches = new_watches()
    await watches.read("run")
    for _ in range(2):  # the second round wraps around the end of the ring
        for _ in range(os.cpu_count() * mmap.PAGESIZE // 32):
            threading.Thread().start()
        assert (await watches.read("run")).gap == "the kernel dropped events"
    running = asyncio.create_task(watches.run())
    async with asyncio.timeout(60):
        while watches._events is not None:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    running.cancel()

"""The stopwatch for single steps of the event loop."""

from __future__ import annotations

import asyncio

import uvloop

from benchmarks.submit.replica import Counts, Steps
from cluster.constant_functions import always_zero


def test_every_kind_of_step_is_timed_once_and_by_itself() -> None:
    work: list[int] = []
    steps = Steps(used_ns=lambda: sum(work))

    class Reader(asyncio.Protocol):
        def data_received(self, data: bytes) -> None:
            work.append(len(data))

    async def main() -> None:
        loop, done = asyncio.get_running_loop(), asyncio.Event()
        work.append(1)
        loop.call_soon(work.append, 2)
        loop.call_soon_threadsafe(work.append, 3)
        loop.call_later(0, work.append, 4)
        loop.call_at(loop.time() + 0.002, lambda: (work.append(5), done.set()))
        await done.wait()
        Reader().data_received(bytes(6))  # nested in a step, as when a connection processes buffered data

    steps.time_protocol(Reader)
    with asyncio.Runner(loop_factory=steps.new_loop) as runner:
        runner.run(main())
    Reader().data_received(bytes(7))
    assert sorted(filter(None, steps.taken_ns)) == [1, 2, 3, 4, 5, 6, 7]


def test_starts_and_resumptions_of_tasks_are_counted_but_plain_callbacks_are_not() -> None:
    counts = Counts()

    async def main() -> int:
        loop = asyncio.get_running_loop()
        counts.count_task_switches(loop)
        loop.call_soon(always_zero)
        await asyncio.create_task(asyncio.sleep(0.001))  # it starts and resumes, and then this task resumes
        await asyncio.sleep(0)
        return counts.task_switches

    assert uvloop.run(main()) == 4

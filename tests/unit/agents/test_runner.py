"""The runner's handling of hooks."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from agents.hooks import PrestartFailed
from agents.metrics import MetricsTracker
from agents.reconcile import Reconciler
from agents.reporter import Reporter
from agents.runner import STEPS_PER_ITERATION, AllocRunner
from tests.unit.agents.test_reconcile import assignment, desired


async def test_bug_in_a_hook_fails_only_its_attempt_and_is_not_quoted() -> None:
    client, reconciler, reporter, reported = AsyncMock(), Reconciler(), Reporter(), asyncio.Event()
    client.events = lambda: AsyncMock()  # an empty stream
    client.usage.return_value = Mock(workloads={}, throttling={}, stalled_us={}, node_stalled_us=(0, 0, 0))
    hook = AsyncMock(prestart=AsyncMock(side_effect=KeyError("password")), collect=AsyncMock(side_effect=OSError))
    metrics = MetricsTracker(lambda: 0)
    runner = AllocRunner(
        client, reconciler, reporter, metrics, emit=Mock(), on_report=reported.set, collector=None,
        hooks=[hook], clock=Mock(), run_action=Mock(),
    )  # fmt: skip
    running = asyncio.create_task(runner.run(usage_s=1))
    await asyncio.sleep(0)
    runner.submit(reconciler.apply_desired(desired(20, assignment())))
    await asyncio.wait_for(reported.wait(), 10)
    (report,) = reporter.next(0, known_index=20, unknown=()).reports
    assert (report.exit.reason, report.exit.detail) == (
        "start-failed",
        "AsyncMock failed: KeyError; see the agent's log",
    )
    assert (running.done(), metrics.starts.failures) == (False, 1)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_large_set_is_started_over_many_iterations_of_the_event_loop() -> None:
    client, reconciler, hook = AsyncMock(), Reconciler(), AsyncMock(prestart=AsyncMock(side_effect=PrestartFailed("")))
    client.events = lambda: AsyncMock()
    client.usage.return_value = Mock(workloads={}, throttling={}, stalled_us={}, node_stalled_us=(0, 0, 0))
    runner = AllocRunner(
        client, reconciler, Reporter(), MetricsTracker(lambda: 0), emit=Mock(), on_report=Mock(), collector=None,
        hooks=[hook], clock=Mock(), run_action=Mock(),
    )  # fmt: skip
    running = asyncio.create_task(runner.run(usage_s=1))
    await asyncio.sleep(0)
    runner.submit(reconciler.apply_desired(desired(20, *(assignment(f"default/web.{n}") for n in range(100)))))
    iterations = 0
    while hook.prestart.call_count < 100:
        iterations += 1
        await asyncio.sleep(0)
    assert iterations >= 100 // STEPS_PER_ITERATION
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)

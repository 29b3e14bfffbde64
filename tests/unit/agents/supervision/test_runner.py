"""The runner's handling of hooks."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from agents.connection.reporter import Reporter
from agents.node.metrics import MetricsTracker
from agents.prestart.hooks import NodeFault, PrestartDelayed, PrestartFailed
from agents.sandboxer.messages import WorkloadRecord
from agents.storage.volume_mounts import Volumes
from agents.supervision.reconcile import Reconciler
from agents.supervision.runner import STEPS_PER_ITERATION, AllocRunner
from scheduler.model.agent_protocol import NO_CAPACITY, Key
from scheduler.model.types import Exit
from tests.support.agents.assignments import assignment, desired


async def exit_after(prestart: Any, started: list[AllocRunner] | None = None, collect: Any = None) -> Exit:
    """Run an attempt whose only hook has this side effect and finally fails, and return its exit."""
    client, reconciler, reporter, reported = AsyncMock(), Reconciler(), Reporter(), asyncio.Event()
    client.events = lambda: AsyncMock()  # an empty stream
    client.usage = asyncio.Event().wait  # no sample ever arrives
    hook = AsyncMock(prestart=AsyncMock(side_effect=prestart), collect=AsyncMock(side_effect=collect))
    metrics = MetricsTracker(lambda: 0)
    runner = AllocRunner(
        client, reconciler, reporter, metrics, emit=Mock(), on_report=reported.set, collector=None,
        hooks=[hook], clock=Mock(), run_action=Mock(),
    )  # fmt: skip
    if started is not None:
        started.append(runner)
    running = asyncio.create_task(runner.run(usage_s=1))
    await asyncio.sleep(0)
    runner.submit(reconciler.apply_desired(desired(20, assignment())))
    await asyncio.wait_for(reported.wait(), 10)
    (report,) = reporter.next(0, known_index=20, unknown=()).reports
    assert (running.done(), metrics.starts.failures) == (False, 1)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    return report.exit


async def test_bug_in_a_hook_fails_only_its_attempt_and_is_not_quoted() -> None:
    end = await exit_after(KeyError("password"), collect=OSError)
    assert (end.reason, end.detail) == ("start-failed", "AsyncMock failed: KeyError; see the agent's log")


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (NodeFault("nft failed"), "node-fault"),
        (OSError(errno.ENOSPC, "No space left on device"), "node-fault"),
        (OSError(errno.ENAMETOOLONG, "File name too long"), "start-failed"),
    ],
)
async def test_only_errors_of_the_node_are_node_faults(error: Exception, reason: str) -> None:
    assert (await exit_after(error)).reason == reason


async def test_delayed_hook_is_called_again_and_its_reason_is_shown() -> None:
    started, shown = list[AllocRunner](), []

    def prestart(_: object) -> None:
        shown.append(list(started[0].progress().values()))
        if len(shown) < 3:
            raise PrestartDelayed("the registry is down", first_s=0.001)
        raise PrestartFailed("image not found")

    assert (await exit_after(prestart, started)).detail == "image not found"
    assert shown == [[], ["the registry is down"], ["the registry is down"]]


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


@pytest.mark.parametrize(("requested", "restarts_epoch", "is_kept"), [(60, 0, True), (61, 0, False), (61, 3, True)])
async def test_memory_volume_of_an_exited_attempt_is_kept_only_while_no_other_needs_the_memory(
    monkeypatch: pytest.MonkeyPatch, requested: int, restarts_epoch: int, is_kept: bool
) -> None:
    monkeypatch.setattr("agents.supervision.runner.COLLECT_INTERVAL_S", 0.001)
    exited = WorkloadRecord(
        "default/web.0", 3, 1, "", "exited", 9, "", "", 1, False, 0, 0, Exit(1, None, "exited", True)
    )
    client, reconciler, collected = AsyncMock(), Reconciler(), asyncio.Queue[frozenset[Key]]()
    client.events, client.usage, client.hello.sequence = lambda: AsyncMock(), asyncio.Event().wait, 1
    client.list.return_value = [exited]
    volumes = AsyncMock(collect=collected.put, over_limit=AsyncMock(return_value={}), stored_attempts=list)
    volumes.in_memory.side_effect = lambda keys: dict.fromkeys(keys, 40)
    runner = AllocRunner(
        client, reconciler, Reporter(), MetricsTracker(lambda: 0), emit=Mock(), on_report=Mock(), collector=None,
        hooks=[volumes], volumes=volumes, clock=Mock(), run_action=Mock(), memory_bytes=100,
    )  # fmt: skip
    await runner.adopt()
    requests = replace(NO_CAPACITY, memory_bytes=requested)
    reconciler.apply_desired(desired(20, replace(assignment(), requests=requests, restarts_epoch=restarts_epoch)))
    running = asyncio.create_task(runner.run(usage_s=1))
    await collected.get()
    assert (("default/web.0", 3) in await collected.get()) is is_kept
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("has_record", [True, False], ids=["exited", "failed to start"])
async def test_restarted_agent_keeps_an_empty_dir_until_the_replicas_had_time_to_restart_its_attempt(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_record: bool
) -> None:
    monkeypatch.setattr("agents.supervision.runner.COLLECT_INTERVAL_S", 0.001)
    monkeypatch.setattr("agents.supervision.runner.RESTART_WAIT_S", 0.01)
    (tmp_path / "volumes").mkdir(mode=0o700)
    directory = tmp_path / "volumes/empty/default_web.0@3"
    directory.mkdir(parents=True)
    end = Exit(1, None, "exited", True)
    exited = WorkloadRecord("default/web.0", 3, 1, "", "exited", 9, "", "", 1, False, 0, 0, end)
    client, volumes = AsyncMock(), Volumes(tmp_path)
    client.events, client.usage, client.hello.sequence = lambda: AsyncMock(), asyncio.Event().wait, 1
    client.list.return_value = [exited] if has_record else []
    runner = AllocRunner(
        client,
        Reconciler(),
        Reporter(),
        MetricsTracker(lambda: 0),
        emit=Mock(),
        on_report=Mock(),
        collector=None,
        hooks=[volumes],
        volumes=volumes,
        clock=Mock(),
        run_action=Mock(),
    )
    await runner.adopt()
    running = asyncio.create_task(runner.run(usage_s=1))
    await asyncio.sleep(0.1)
    assert directory.exists(), "the node is cut off"
    async with asyncio.timeout(10):
        while directory.exists():
            runner.renew(1, 1)
            await asyncio.sleep(0.005)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)

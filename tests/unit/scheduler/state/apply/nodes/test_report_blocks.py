"""Applying a batch of reports equals applying them one by one."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from scheduler.fsm import FSM
from scheduler.model.commands import AllocationStatus, ReportStatus, ReportStatuses
from scheduler.model.networking.network import ClusterNetwork, address_text, allocation_addresses
from scheduler.model.types import ContainerStatus
from scheduler.state.apply.nodes import status_reports
from scheduler.state.blame import blamed
from scheduler.state.results import StatusResult
from scheduler.state.store import StateStore
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job

NODES = ("a1", "a2", "a3")


def random_part(rng: Random, world: SchedulerWorld, placed: list[tuple[str, int, str]]) -> ReportStatus:
    """Return one node's reports about (allocation, epoch, node) triples, a few of which are not its own."""
    node, store = rng.choice(placed)[2], world.state.store
    own = [attempt for attempt in placed if attempt[2] == node]
    addresses = allocation_addresses(store.nodes.entries[store.nodes.slot_of[node]].subnet)
    reports = []
    for allocation, epoch, _ in rng.choices(own if rng.random() < 0.9 else placed, k=rng.randint(1, 3)):
        (state,) = rng.choices(("running", "starting", "exited"), (10, 1, 1))
        ready, failures = rng.random() < 0.7, rng.randrange(4)
        container = ContainerStatus("main", "running", ready, 1, failures, failures, 0, BAD if failures else None)
        status = AllocationStatus(
            allocation,
            epoch,
            sequence=world.state.index * 10 + rng.randrange(10),
            state=state,
            pid=rng.randrange(3),
            cgroup="",
            exit=rng.choice((OK, BAD)) if state == "exited" else None,
            ready=ready,
            address=rng.choice(("", "192.0.2.1", address_text(rng.choice(addresses)))),
            containers=(container,) if rng.random() < 0.3 else (),
        )
        reports.append(status)
    world.now_ms += 1500
    return ReportStatus(node, "i1" if rng.random() < 0.95 else "i0", tuple(reports), world.now_ms)


def apply_singly(store: StateStore, index: int, part: ReportStatus) -> StatusResult:
    results = [status_reports.report(store, index, replace(part, reports=(status,))) for status in part.reports]
    totals = {"applied": 0, "stale": 0, "unknown": (), "taken": (), "changes": ()}
    for result in results:
        totals = {field: total + getattr(result, field) for field, total in totals.items()}
    return replace(results[0], **totals)


def observed(state: FSM) -> tuple[object, ...]:
    jobs, nodes = state.store.jobs, state.store.nodes
    pending = [len(record.pending) for record in jobs]
    return state.digest(), nodes.with_endpoints, nodes.endpoints_changed, jobs.unblock_events, pending


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow_except("[0-2]")
def test_batch_equals_its_reports_applied_singly(seed: int) -> None:
    rng, world = Random(seed), SchedulerWorld(*NODES, network=ClusterNetwork())
    world.submit(job(replicas=6, available_min=1))
    world.submit(job("batch", kind="batch", replicas=4))
    placed = []
    for step in range(8):
        lost = rng.choice(NODES)
        if rng.random() < 0.4:
            world.lose(lost)
        for allocation, _, _ in world.schedule().placed:
            shown = world.formatted(allocation)
            placed.append((allocation, shown.epoch, shown.node))
        world.register(lost)
        if step == 5:
            world.stop()
        command = ReportStatuses(tuple(random_part(rng, world, placed) for _ in range(12)), world.now_ms)
        batched, single, index = FSM(), FSM(), world.state.index + 1
        batched.thaw(world.state.freeze())
        single.thaw(world.state.freeze())

        result = status_reports.report_all(batched.store, index, command)
        assert result.parts == tuple(apply_singly(single.store, index, part) for part in command.parts)
        assert observed(batched) == observed(single)
        world.apply(command)


def test_crash_in_a_block_blames_its_own_report(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SchedulerWorld(*NODES)
    parts = []
    for name, node, state in (("bad", "a1", "running"), ("good", "a2", "exited")):
        world.submit(job(name))
        world.plan(world.at(f"default/{name}.0", node))
        status = AllocationStatus(f"default/{name}.0", world.state.index, 1, state, 1, "", None)
        parts.append(ReportStatus(node, "i1", (status,), world.now_ms))
    monkeypatch.setattr(world.state.store.jobs, "spec_of", lambda record, version: 1 // 0)

    with pytest.raises(ZeroDivisionError) as raised:
        world.apply(ReportStatuses(tuple(parts), world.now_ms))
    assert blamed(raised.value) == ("default/bad", "a1")

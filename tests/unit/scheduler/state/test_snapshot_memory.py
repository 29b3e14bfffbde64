"""A state loads from its snapshot in about the memory that it had, and a private copy shares that memory."""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.provisional import MergeDecision
from scheduler.model.types import ResolvedJob
from scheduler.state.deduplication import Loader, SharedValue
from scheduler.state.pages import Objects
from scheduler.state.tables.merges import JobVector
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.state_views import whole

VALUES = [f"v{number}" for number in range(64)]
TERM = {"matchExpressions": [{"key": f"k{number}", "operator": "In", "values": VALUES} for number in range(32)]}
AFFINITY = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": TERM}]}}
LABELS = {f"key-{number}": f"value-{number}" for number in range(60)}
RESOURCES = {f"example.com/{'r' * 50}{number}": 1 for number in range(16)}
PORTS = [{"name": f"port-number-{number}", "containerPort": 8000 + number} for number in range(32)]


def large(**fields: Any) -> ResolvedJob:
    return resolve_object({"name": "web", "command": ["true"], "replicas": 0, **fields})


def restarts(world: SchedulerWorld) -> None:
    world.submit(large(affinity=AFFINITY))
    for number in range(30):
        world.apply(commands.RestartJob("default", "web", f"restart-{number}", world.now_ms))


def scaling(world: SchedulerWorld) -> None:
    world.submit(large(affinity=AFFINITY, nodeSelector=LABELS, env=LABELS, ingress=[{"labels": LABELS}] * 8))
    for number in range(30):
        world.apply(commands.ScaleJob("default", "web", number + 1, f"scale-{number}", world.now_ms))


def small_jobs_restarted(world: SchedulerWorld) -> None:
    for name in range(30):
        world.submit(job(f"web-{name}", env={"A": "b"}))
        for number in range(10):
            world.apply(commands.RestartJob("default", f"web-{name}", f"restart-{number}", world.now_ms))


def attempts_with_extended_resources(world: SchedulerWorld) -> None:
    world.register("a1", cpu=1 << 30, memory=1 << 50, pids=1 << 30, extended=dict.fromkeys(RESOURCES, 1000))
    world.submit(job(replicas=600, extended=RESOURCES))
    while world.schedule().placed:
        pass


def attempts_with_ports(world: SchedulerWorld) -> None:
    world.register("a1", cpu=1 << 30, memory=1 << 50, pids=1 << 30)
    world.submit(large(ports=PORTS, replicas=30))
    assert world.schedule().placed


@contextmanager
def tracing() -> Iterator[None]:
    FSM().digest()  # fills the caches of decoders
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()


def measured(work: Callable[[], object]) -> tuple[int, int]:
    """Return the bytes that the work leaves allocated, and the most that it had allocated at once."""
    before = tracemalloc.get_traced_memory()[0]
    tracemalloc.reset_peak()
    work()
    gc.collect(0)
    now, peak = tracemalloc.get_traced_memory()
    return now - before, peak - before


@pytest.mark.parametrize(
    "fill", [restarts, scaling, small_jobs_restarted, attempts_with_extended_resources, attempts_with_ports]
)
def test_restored_state_needs_no_more_memory_than_the_original(fill: Callable[[SchedulerWorld], None]) -> None:
    source, original, restored = SchedulerWorld(), FSM(), FSM()
    fill(source)
    chunks = list(source.state.freeze().chunks())
    FSM().restore(source.state.index, 1, chunks)  # imports modules and fills caches

    def replay() -> None:
        for index, data in enumerate(source.log, start=1):
            original.apply(index, 1, data)

    with tracing():
        running, _ = measured(replay)
        loaded, _ = measured(lambda: restored.restore(original.index, 1, chunks))
    assert restored.digest() == original.digest()
    assert loaded < 1.2 * running + (100 << 10), "the allowance is for the empty tables"


def test_lost_edits_share_the_parts_of_the_specification_with_their_job() -> None:
    world, restored = SchedulerWorld(), FSM()
    world.submit(spec := large(affinity=AFFINITY))
    edits = (MergeDecision(1, 1, "n1", "scale", "conflict", "", replace(spec, replicas=count)) for count in range(3))
    world.state.store.merges.vectors.put(JobVector("default/web", decisions=tuple(edits)))
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    (vector,) = restored.store.merges.vectors
    rules = restored.store.jobs.by_id["default/web"].spec.rules
    assert [edit.spec is not None and edit.spec.rules is rules for edit in vector.decisions] == [True] * 3


def test_snapshot_stores_a_specification_once() -> None:
    once, often = SchedulerWorld(), SchedulerWorld()
    once.submit(large(affinity=AFFINITY, env={"RANDOM": "".join(map(str, range(5000)))}))
    often.submit(once.state.store.jobs.by_id["default/web"].spec)
    for number in range(30):
        often.apply(commands.RestartJob("default", "web", f"restart-{number}", often.now_ms))
    sizes = [sum(map(len, world.state.freeze().chunks())) for world in (once, often)]
    assert sizes[1] < 1.5 * sizes[0]


def test_large_rows_are_written_and_loaded_one_by_one() -> None:
    world, row_bytes, rows = SchedulerWorld(), 100_000, 100
    for number in range(rows):
        world.state.store.attempts.cgroups[number] = f"{number:05}" * (row_bytes // 5)
    world.apply(commands.AdvanceTime())
    frozen, chunks, restored = world.state.freeze(), list[bytes](), FSM()
    with tracing():
        _, writing = measured(lambda: chunks.extend(frozen.chunks()))
        _, loading = measured(lambda: restored.restore(frozen.index, frozen.term, chunks))
    assert writing < 0.3 * rows * row_bytes
    assert loading < 1.4 * rows * row_bytes


def test_equal_encodings_of_different_types_are_not_confused() -> None:
    loader, values = Loader(), ["x" * 600]
    for kind, value in ((list[str], values), (tuple[str, ...], tuple(values))):
        written, loaded = Objects[Any](kind), Objects[Any](kind)
        written[0] = value
        shared, content = written.freeze()[0].parts()
        assert isinstance(shared, SharedValue)
        assert isinstance(content, bytes)
        with pytest.raises(ValueError, match="missing"):
            loaded.load(content, Loader())
        loader.add(shared.data)
        loaded.load(content, loader)
        assert loaded[0] == value


def test_thawed_state_shares_values_and_changes_independently() -> None:
    world, copy = SchedulerWorld("a1"), SchedulerWorld()
    world.submit(job(replicas=3, ports=()))
    world.schedule()
    before = whole(world.state)
    copy.state.thaw(world.state.freeze())
    assert whole(copy.state) == before
    assert copy.state.store.jobs.by_id["default/web"].spec is world.state.store.jobs.by_id["default/web"].spec
    copy.stop(request="stop")
    copy.register("a2")
    assert whole(world.state) == before
    world.stop(request="stop")
    world.register("a2")
    assert world.state.freeze().digest() == copy.state.freeze().digest()

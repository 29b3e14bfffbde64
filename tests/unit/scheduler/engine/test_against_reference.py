"""The vectorized engine makes the same decisions as a simple reference implementation."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import UNSET

from scheduler.engine.assume_cache import Assumption
from scheduler.engine.filters import FITS, filter_names, verdicts
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules.resources import port_key
from scheduler.engine.rules.selectors import Int64s
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.selection import Decision, place
from scheduler.model.types import Taint, TaintEffect, Toleration
from tests.support.budget import examples
from tests.support.scheduler.score_table import decide

ALWAYS = ("cpu", "memory", "pids", "ephemeral-storage")
UDP = port_key(80, "UDP")
NAMED = ("b.io/x", "a.io/x")
"""What the world knows; a job may ask for more."""


@dataclass
class Node:
    name: str
    capacity: tuple[int, int, int, int]
    used: list[int]
    ready: bool
    present: bool
    ports: list[int]
    peers: dict[str, int] = field(default_factory=dict)
    labels: dict[str, str] = field(default_factory=dict)
    taints: list[Taint] = field(default_factory=list)
    units: dict[str, int] = field(default_factory=dict)
    """Of named resources: how many it has, and has left."""
    units_left: dict[str, int] = field(default_factory=dict)
    gpus: list[int] = field(default_factory=list)
    """Thousandths left of each."""


@dataclass(frozen=True)
class Ask:
    job: str
    allocation: str
    need: tuple[int, int, int, int]
    ports: tuple[int, ...]
    selector: tuple[tuple[str, str], ...] = ()
    tolerations: tuple[Toleration, ...] = ()
    units: tuple[tuple[str, int], ...] = ()
    gpu: int = 0
    profile: str = ""


USUAL = ((50, 300, 4), (500, 1000, 2), (0, 2000, 1), (0, 9000, 1))
"""What is usually asked for with GPUs: millicores, thousandths, how often."""


def turns_from(ask: Ask, slot: int, count: int) -> int:
    """Return the node's distance from the start of the search, which the allocation ID determines."""
    start = (zlib.crc32(ask.allocation.encode()) * 0x9E3779B1 % 2**32) * count // 2**32
    return (slot - start) % count


def tolerates(ask: Ask, taint: Taint) -> bool:
    """Apply Kubernetes' toleration rule. New allocations avoid a taint that they tolerate only for a time."""
    for toleration in ask.tolerations:
        same_effect = toleration.effect in ("", taint.effect)
        same_key = toleration.key in ("", taint.key)
        same_value = toleration.operator == "Exists" or (
            toleration.operator == "Equal" and toleration.value == taint.value
        )
        if toleration.operator in ("Gt", "Lt") and taint.value.isdigit() and toleration.value.isdigit():
            above = int(taint.value) > int(toleration.value)
            below = int(taint.value) < int(toleration.value)
            same_value = above if toleration.operator == "Gt" else below
        if same_effect and same_key and same_value:
            return toleration.seconds is UNSET
    return False


def first_failing(node: Node, ask: Ask) -> str | None:
    if not node.ready:
        return "node-ready"
    if not node.present:
        return "node-connected"
    if not all(node.labels.get(key) == value for key, value in ask.selector):
        return "node-selector"
    for taint in node.taints:
        if taint.effect != "PreferNoSchedule" and not tolerates(ask, taint):
            return "taints"
    for name, capacity, used, need in zip(ALWAYS, node.capacity, node.used, ask.need, strict=True):
        if need > 0 and used + need > capacity:
            return name
    for name, need in sorted(ask.units):
        if node.units_left.get(name, 0) < need:
            return name
    if ask.gpu and devices_for(node.gpus, ask.gpu) is None:
        return "gpu"
    return "ports" if any(port in node.ports for port in ask.ports) else None


def devices_for(left: list[int], gpu: int) -> list[int] | None:
    """Choose whole GPUs in index order, and the best-fitting device for a fractional request."""
    if gpu >= 1000:
        whole = [device for device, free in enumerate(left) if free == 1000]
        return whole[: gpu // 1000] if len(whole) >= gpu // 1000 else None
    fitting = [(free, device) for device, free in enumerate(left) if free >= gpu]
    return [min(fitting)[1]] if fitting else None


def without(left: list[int], gpu: int) -> list[int]:
    taken = (devices_for(left, gpu) or []) if gpu else []
    return [free - min(gpu, 1000) * (device in taken) for device, free in enumerate(left)]


def useless(cpu: int, left: list[int], devices_max: int) -> int:
    """Sum, over the typical requests, the idle GPU capacity that each could not use."""
    total = 0
    for need, gpu, often in USUAL:
        least = min(gpu, 1000)
        fitting = [free for free in left if free >= least]
        usable = cpu >= need and len(fitting) >= max(gpu // 1000, 1) and gpu // 1000 <= devices_max
        total += often * (sum(left) - sum(fitting) * usable)
    return total


def weigh(nodes: list[Node], node: Node, ask: Ask) -> tuple[int, int]:
    """Return the node's weighted score, and the sum of the weights."""
    free = []
    for capacity, used, need in list(zip(node.capacity, node.used, ask.need, strict=True))[:2]:
        whole = min(capacity, 1 << 46)
        free.append((max(whole - used, 0) * 65536 // whole - min(need, whole) * 65536 // whole) if whole else 0)
    taken = [65536 - share for share in free]
    spread = 65536 // (1 + node.peers.get(ask.job, 0))
    disliked = sum(taint.effect == "PreferNoSchedule" and not tolerates(ask, taint) for taint in node.taints)
    untainted = 65536 // (1 + disliked)
    devices_max = max(len(node.gpus) for node in nodes)
    if ask.profile == "fragmentation" and devices_max:
        cpu, left = node.capacity[0] - node.used[0], without(node.gpus, ask.gpu)
        added = useless(cpu - ask.need[0], left, devices_max) - useless(cpu, node.gpus, devices_max)
        step = 40 * sum(often for *_, often in USUAL)
        unfragmented = min(max(32768 - 256 * ((2 * added + step) // (2 * step)), 0), 65536)
        full = 65536 - sum(node.gpus) * 65536 // (devices_max * 1000)
        return 1024 * unfragmented + 2 * full + sum(taken) + 1024 * untainted, 2052
    total = {
        "binpack": 40 * sum(taken) + 176 * untainted,
        "fragmentation": 40 * sum(taken) + 176 * untainted,
        "balanced": 80 * (65536 - abs(free[0] - free[1])) + 80 * spread + 96 * untainted,
    }.get(ask.profile, 40 * sum(free) + 80 * spread + 96 * untainted)
    if ask.gpu and devices_max:
        return total + 256 * (65536 - sum(node.gpus) * 65536 // max(1, *(sum(node.gpus) for node in nodes))), 512
    return total, 256


def slow_place(nodes: list[Node], ask: Ask) -> Node | None:
    best: tuple[int, int, int] | None = None
    for slot, node in enumerate(nodes):
        if first_failing(node, ask) is None:
            key = (-weigh(nodes, node, ask)[0], turns_from(ask, slot, len(nodes)), slot)
            best = key if best is None or key < best else best
    return None if best is None else nodes[best[2]]


def slow_book(node: Node, ask: Ask) -> None:
    for position in range(len(ALWAYS)):
        node.used[position] += ask.need[position]
    for name, need in ask.units:
        node.units_left[name] -= need
    node.gpus = without(node.gpus, ask.gpu)
    node.ports.extend(ask.ports)
    node.peers[ask.job] = node.peers.get(ask.job, 0) + 1


def units(of: Mapping[str, int]) -> list[int]:
    return [of.get(name, 0) for name in NAMED]


def taken(node: Node) -> list[int]:
    return [whole - left for whole, left in zip(units(node.units), units(node.units_left), strict=True)]


def columns(rows: Iterable[Sequence[int]], width: int) -> list[Int64s]:
    """Transpose one row per node into one column per resource. There may be no rows."""
    return list(np.array(list(rows), dtype=np.int64).reshape(-1, width).T)


def world_of(nodes: list[Node]) -> ClusterView:
    ports: dict[int, dict[int, int]] = {}
    for slot, node in enumerate(nodes):
        for port in node.ports:
            ports.setdefault(port, {})[slot] = 0
    labels: dict[tuple[str, str], dict[int, None]] = {}
    taints: dict[Taint, dict[int, None]] = {}
    for slot, node in enumerate(nodes):
        for label in node.labels.items():
            labels.setdefault(label, {})[slot] = None
        for taint in node.taints:
            taints.setdefault(taint, {})[slot] = None
    return ClusterView(
        labels=labels,
        taints=taints,
        names=tuple(node.name for node in nodes),
        resources=(*ALWAYS, *NAMED),
        capacity=(*columns((node.capacity for node in nodes), 4), *columns((units(node.units) for node in nodes), 2)),
        used=(*columns((node.used for node in nodes), 4), *columns((taken(node) for node in nodes), 2)),
        generations=[1] * len(nodes),
        ready=np.array([node.ready for node in nodes], dtype=bool),
        present=np.array([node.present for node in nodes], dtype=bool),
        ports=ports,
        gpus=devices(nodes) if any(node.gpus for node in nodes) else None,
        gpu_demand=USUAL,
    )


def devices(nodes: list[Node]) -> Int64s:
    most = max(len(node.gpus) for node in nodes)
    return np.array([node.gpus + [0] * (most - len(node.gpus)) for node in nodes], dtype=np.int64)


def place_all(world: ClusterView, requests: list[tuple[str, PlacementRequest]]) -> list[Decision]:
    """Place the requests in order. Each placement uses up capacity for the later ones."""
    table, made = ScoreTable(world), []
    for job, request in requests:
        made.append(decide(table, job, request))
        if made[-1].slot is not None:
            table.cache.assume(Assumption(job, request, made[-1].slot))
    return made


def request_of(nodes: list[Node], ask: Ask) -> PlacementRequest:
    peers = {slot: node.peers[ask.job] for slot, node in enumerate(nodes) if ask.job in node.peers}
    return PlacementRequest(
        ask.allocation, (*ask.need, *units(dict(ask.units))), ask.ports, peers, ask.selector, ask.tolerations,
        extended=dict(ask.units), gpu_thousandths=ask.gpu, profile=ask.profile,
    )  # fmt: skip


capacities = st.tuples(
    st.sampled_from([0, 100, 1000, 4000]), st.sampled_from([0, 64, 1 << 30, 1 << 50]), st.integers(0, 50),
    st.sampled_from([0, 70, 1 << 40]),
)  # fmt: skip
mostly = st.sampled_from([True, True, True, False])
taints = st.builds(
    Taint, st.sampled_from(["gpu", "db"]), st.sampled_from(["", "x", "3", "12"]), st.sampled_from(TaintEffect)
)
tolerations = st.builds(
    Toleration,
    st.sampled_from(["", "gpu", "db"]),
    st.sampled_from(["Equal", "Exists", "Gt", "Lt"]),
    st.sampled_from(["", "x", "3", "7"]),
    st.sampled_from(["", *(effect.value for effect in TaintEffect)]),
) | st.builds(
    Toleration, st.sampled_from(["gpu", "db"]), st.just("Exists"), effect=st.just("NoExecute"), seconds=st.just(9)
)


@st.composite
def worlds(draw: st.DrawFn) -> list[Node]:
    nodes, has_gpus = [], draw(st.booleans())
    for number in range(draw(st.integers(0, 7))):
        capacity = draw(capacities)
        used = [draw(st.integers(0, whole + whole // 4)) if draw(st.booleans()) else 0 for whole in capacity]
        taken = draw(st.lists(st.sampled_from([80, 81, UDP]), unique=True, max_size=2))
        peers = draw(st.dictionaries(st.sampled_from(["default/a", "default/b"]), st.integers(1, 3), max_size=2))
        labels = draw(st.dictionaries(st.sampled_from(["disk", "zone"]), st.sampled_from(["a", "b"]), max_size=2))
        marks = draw(st.lists(taints, max_size=2, unique_by=lambda taint: (taint.key, taint.effect)))
        if draw(mostly):
            marks = []
        named = draw(st.dictionaries(st.sampled_from(NAMED), st.integers(0, 3)))
        ready, present = draw(mostly), draw(mostly)
        gpus = draw(st.lists(st.sampled_from([0, 300, 700, 1000, 1000]), max_size=3)) if has_gpus else []
        nodes.append(
            Node(f"n{number}", capacity, used, ready, present, taken, peers, labels, marks, named, dict(named), gpus)
        )
    return nodes


@st.composite
def asks(draw: st.DrawFn) -> list[Ask]:
    jobs = {
        name: (
            draw(
                st.tuples(
                    st.sampled_from([0, 50, 500]),
                    st.sampled_from([0, 32, 1 << 20, 1 << 45]),
                    st.integers(0, 9),
                    st.sampled_from([0, 0, 60]),
                )
            ),
            tuple(draw(st.lists(st.sampled_from([80, 81, 82, UDP]), unique=True, max_size=2))),
            draw(st.sampled_from([(), (), (("disk", "a"),), (("disk", "b"), ("zone", "a"))])),
            tuple(draw(st.lists(tolerations, max_size=2))),
            draw(st.sampled_from([(), (), (("a.io/x", 1),), (("b.io/x", 1), ("a.io/x", 2)), (("c.io/x", 1),)])),
            draw(st.sampled_from([0, 0, 0, 300, 1000, 2000])),
            draw(st.sampled_from(["", "spread", "binpack", "balanced", "fragmentation", "fragmentation"])),
        )
        for name in ("default/a", "default/b", "default/c")
    }
    order = draw(st.lists(st.sampled_from(sorted(jobs)), min_size=1, max_size=12))
    return [Ask(name, f"{name}.{position}", *jobs[name]) for position, name in enumerate(order)]


@settings(max_examples=examples(150), deadline=None)
@given(worlds(), asks())
def test_score_table_matches_the_reference(nodes: list[Node], wanted: list[Ask]) -> None:
    world = world_of(nodes)
    requests = [(ask.job, request_of(nodes, ask)) for ask in wanted]
    decisions = place_all(world, requests)
    for ask, decision in zip(wanted, decisions, strict=True):
        expected = slow_place(nodes, ask)
        assert decision.node == (expected.name if expected else None)
        if expected is not None:
            total, weights = weigh(nodes, expected, ask)
            assert decision.score == total // weights
            slow_book(expected, ask)


@settings(max_examples=examples(80), deadline=None)
@given(worlds(), asks())
def test_uncached_placement_matches_the_reference(nodes: list[Node], wanted: list[Ask]) -> None:
    ask = wanted[0]
    expected = slow_place(nodes, ask)
    assert place(world_of(nodes), request_of(nodes, ask)).node == (expected.name if expected else None)


@settings(max_examples=examples(80), deadline=None)
@given(worlds(), asks())
def test_each_node_is_given_its_first_failing_filter(nodes: list[Node], wanted: list[Ask]) -> None:
    world = world_of(nodes)
    found = verdicts(world, request_of(nodes, wanted[0]), world.used)
    filters = filter_names(request_of(nodes, wanted[0]))
    names = [None if code == FITS else filters[code] for code in found]
    assert names == [first_failing(node, wanted[0]) for node in nodes]


@settings(max_examples=30, deadline=None)
@given(worlds(), asks())
def test_selection_does_not_modify_the_cluster_view(nodes: list[Node], wanted: list[Ask]) -> None:
    world = world_of(nodes)
    before = [array.copy() for array in (*world.capacity, *world.used)]
    place_all(world, [(ask.job, request_of(nodes, ask)) for ask in wanted])
    for array, was in zip((*world.capacity, *world.used), before, strict=True):
        assert (array == was).all()


def test_evicted_row_is_recomputed_with_all_assumptions() -> None:
    nodes = [Node(f"n{k}", (4000, 1 << 30, 100, 0), [0, 0, 0, 0], True, True, []) for k in range(5)]
    wanted = [Ask(f"default/{name}", f"default/{name}.{n}", (100, 64, 1, 0), ()) for n in range(6) for name in "abc"]
    table = ScoreTable(world_of(nodes))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("scheduler.engine.score_table.CLASSES_MAX", 1)
        for ask in wanted:
            decision = decide(table, ask.job, PlacementRequest(ask.allocation, (*ask.need, 0, 0), ask.ports))
            expected = slow_place(nodes, ask)
            assert expected is not None
            assert decision.node == expected.name
            request = PlacementRequest(ask.allocation, (*ask.need, 0, 0), ask.ports)
            table.cache.assume(Assumption(ask.job, request, decision.slot or 0))
            slow_book(expected, ask)

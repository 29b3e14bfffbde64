"""Which workloads are evicted when a node is short of PIDs."""

from __future__ import annotations

from agents.node.pid_pressure import evictions


def test_nothing_is_evicted_without_pressure_or_within_its_request() -> None:
    assert evictions({"a/web.0": (800, 1)}, 1000) == []
    assert evictions({"a/web.0": (500, 500), "b/web.0": (500, 500)}, 1000) == []


def test_many_small_fork_bombs_are_evicted_before_another_namespaces_larger_workload() -> None:
    bombs = {f"noisy/bomb.{n}": (70 + n, 1) for n in range(10)}
    assert evictions({**bombs, "shop/jvm.0": (255, 64)}, 1000) == ["noisy/bomb.9", "noisy/bomb.8", "noisy/bomb.7"]


def test_large_workload_within_its_request_causes_no_eviction() -> None:
    assert evictions({"noisy/large": (810, 810), "shop/web": (65, 64)}, 1000) == []

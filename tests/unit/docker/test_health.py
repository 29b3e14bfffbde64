"""The long-running health check of the containers."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import pytest


class Clock:
    def __init__(self) -> None:
        self.now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


@pytest.fixture
def health(tmp_path: Path) -> Any:
    spec = importlib.util.spec_from_file_location("health", Path(__file__).parents[3] / "docker/health.py")
    assert spec is not None
    assert spec.loader is not None
    module: Any = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.time, module.HEALTHY_MARKER = Clock(), str(tmp_path / "healthy")
    return module


def test_changes_are_reported_at_once_and_a_healthy_state_rarely(health: Any) -> None:
    def check() -> tuple[bool, str]:
        return 2 <= health.time.now_s < 402 or health.time.now_s >= 411, ""

    reports = [(health.watch(check)[0], health.time.now_s) for _ in range(5)]
    assert reports == [(True, 2), (True, 302), (False, 402), (False, 410), (True, 411)]

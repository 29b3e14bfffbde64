"""What a process records about its own life."""

from __future__ import annotations

from typing import Any

import pytest

from cluster.telemetry.watchdog import Usage, Watchdog, system_usage

MS = 1_000_000


class Process:
    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.usage = Usage(0)
        self.watchdog = Watchdog(
            "replica",
            lambda _, name, **fields: self.events.append(fields),
            usage=lambda: self.usage,
        )

    def spend(self, ms: int, *, busy_ms: int = 0, waited_ms: int = 0) -> None:
        now_ns, busy_ns, waited_ns = self.usage
        self.usage = Usage(now_ns + ms * MS, busy_ns + busy_ms * MS, waited_ns + waited_ms * MS)


def test_idle_process_reports_once_a_second_until_it_stops() -> None:
    process = Process()
    with process.watchdog:
        for _ in range(25):
            process.spend(100)
            process.watchdog.tick()
    process.spend(5000)
    process.watchdog.tick()
    assert process.events == [{"do": "start"}, {"do": "alive"}, {"do": "alive"}, {"do": "stop"}]


@pytest.mark.parametrize(
    ("spent", "events"),
    [
        ({}, [{"do": "thaw", "frozen_ms": 2900}, {"do": "alive"}]),
        ({"busy_ms": 2800}, [{"do": "alive"}]),
        ({"waited_ms": 2800}, [{"do": "alive", "cpu_wait_ms": 2800}]),
    ],
)
def test_late_tick_is_a_freeze_unless_the_process_worked_or_waited_for_a_cpu(spent, events) -> None:
    process = Process()
    process.watchdog.start()
    process.spend(3000, **spent)
    process.watchdog.tick()
    assert process.events[1:] == events


def test_freeze_is_recorded_even_if_the_process_exits_before_its_next_tick() -> None:
    process = Process()
    process.watchdog.start()
    process.spend(1000)
    process.watchdog.stop(has_failed=True)
    assert process.events[1:] == [{"do": "thaw", "frozen_ms": 900}, {"do": "fail"}]


def test_system_usage_counts_work_as_busy() -> None:
    before = system_usage()
    sum(range(1_000_000))
    after = system_usage()
    assert after.busy_ns > before.busy_ns
    assert after.now_ns > before.now_ns

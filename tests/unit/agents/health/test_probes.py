"""The probe state machine, driven in virtual time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agents.health.probes import Prober
from agents.prestart.checks import Checks, Kind
from agents.sandboxer.messages import Health
from scheduler.model.containers.task import Probe, TcpSocketAction


def probe(**fields: Any) -> Probe:
    return Probe(tcp_socket=TcpSocketAction(port=80), **fields)


class Run:
    """Probe a workload that is healthy whenever `healthy(kind, age_s)` says so."""

    def __init__(
        self, healthy: Callable[[Kind, float], bool], until_s: float, health: Health | None = None, **probes: Any
    ) -> None:
        checks = Checks(probes=probes)  # type: ignore[arg-type]
        self.prober = prober = Prober(checks, health or checks.initial_health, 0)
        self.checks: list[tuple[float, Kind]] = []
        self.reports: list[tuple[float, Health]] = []
        while prober.active() and (due := min((prober.due_s(kind), kind) for kind in prober.active()))[0] < until_s:
            now_s, kind = due
            self.checks.append(due)
            if report := prober.record(kind, "" if healthy(kind, now_s) else f"broken at {now_s}", now_s, now_s):
                self.reports.append((now_s, report))

    def changes(self) -> list[float]:
        """Return the times at which readiness changed, starting from unready."""
        times: list[float] = []
        for now_s, report in self.reports:
            if report.ready != len(times) % 2:
                times.append(now_s)
        return times


def test_workload_is_ready_long_before_the_first_period_ends() -> None:
    run = Run(lambda _, age: age > 0.75, 100, readiness=probe())
    ((ready_s, health),) = run.reports
    assert 0.75 < ready_s < 1
    assert health == Health(True, True), "failures during a normal start are not shown"
    assert len(run.checks) < 25


def test_thresholds_count_consecutive_results() -> None:
    run = Run(lambda _, age: age not in (10, 20, 40, 50, 60, 80), 200, readiness=probe(success_threshold=1))
    assert run.changes() == [0, 60, 70]
    run = Run(lambda _, age: age not in (40, 50, 60, 80), 200, readiness=probe(success_threshold=2))
    assert run.changes() == [10, 60, 100]


def test_extra_checks_do_not_make_the_startup_probe_fail_sooner() -> None:
    run = Run(lambda *_: False, 100, startup=probe(initial_delay_seconds=5), liveness=probe(failure_threshold=1))
    assert run.prober.failed
    assert run.checks[0][0] == 5
    assert run.reports[-1] == (25, Health(False, False, "startup probe failed: broken at 25"))
    assert {kind for _, kind in run.checks} == {"startup"}


def test_liveness_probe_begins_after_startup_and_ends_the_attempt() -> None:
    run = Run(lambda kind, age: kind == "startup" and age > 15, 100, startup=probe(), liveness=probe())
    started_s, failed_s = run.changes()
    assert run.prober.failed
    assert failed_s == started_s + 20
    assert run.reports[-1][1].failure.startswith("liveness probe failed")


def test_adopted_attempt_stays_ready_and_skips_its_startup_probe() -> None:
    run = Run(lambda _, age: age > 0, 100, Health(True, True), startup=probe(), readiness=probe())
    assert all(report.ready for _, report in run.reports)
    assert {kind for _, kind in run.checks} == {"readiness"}


def test_flapping_causes_few_reports_and_ends_ready() -> None:
    every_second = probe(period_seconds=1, failure_threshold=1)
    run = Run(lambda _, age: age > 3600 or int(age) % 2 == 0, 3700, readiness=every_second)
    assert len(run.reports) < 3 * 60 + 20
    assert run.reports[-1][1].ready

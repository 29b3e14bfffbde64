"""Campaign totals, failures and reproduction commands, using fake runs."""

from __future__ import annotations

import msgspec
import pytest

from chaos.errors import ScenarioInvalid
from chaos.simulation.fuzz.campaign import Campaign, RunOptions, parse_faults
from chaos.simulation.fuzz.plan import draw_plan
from chaos.simulation.fuzz.report import Failure, SeedResult, format_report

TOTALS = ("seeds", "failures", "sometimes", "events", "virtual_s", "wall_s")


def outcome(plan, *, failures=(), unknown=(), digest="", **sometimes):
    return SeedResult(
        seed=plan.seed, transport=plan.profile.transport, failures=failures, unknown=unknown,
        sometimes=sometimes or {"leader-changed": True, "never": False}, events=100, steps=1000, virtual_ms=20_000,
        replicas=len(plan.profile.replicas), agents=len(plan.profile.agents), jobs=50, faults=len(plan.faults),
        digest=digest,
    )  # fmt: skip


def campaign(run, wanted=None, **options):
    said = []
    return Campaign(lambda seed, _: seed.run(run), wanted or RunOptions(), say=said.append, **options), said


def fails_with(*names):
    """A run that fails exactly when the schedule has a fault of each of these kinds."""

    def run(plan, digest):
        guilty = set(names) <= {fault.fault for fault in plan.faults}
        return outcome(plan, failures=(Failure("log-matching", "they differ"),) if guilty else ())

    return run


def test_totals_and_medians_of_a_clean_campaign():
    made, _ = campaign(lambda plan, digest: outcome(plan))
    report = made.run_seeds(range(120))
    assert (report.ok, report.seeds, report.events, report.virtual_s) == (True, 120, 12_000, 2400)
    assert report.medians["virtual_s"] == 20
    assert report.sometimes == {"leader-changed": 120, "never": 0}
    assert report.weak == ("never",)
    assert set(TOTALS) <= set(report.__struct_fields__)
    assert any("no seed reached never" in line for line in format_report(report))


def test_small_campaign_reports_no_coverage_gaps():
    made, _ = campaign(lambda plan, digest: outcome(plan))
    assert made.run_seeds(range(5)).weak == ()


def test_failure_names_its_checker_and_repro_command():
    made, said = campaign(
        lambda plan, digest: outcome(plan, failures=(Failure("vote-once", "two votes"),) if plan.seed == 3 else ()),
        RunOptions(breaks=("double-vote",), transport="direct"),
    )
    report = made.run_seeds(range(5))
    (failed,) = report.failures
    assert (failed.seed, failed.checker) == (3, "vote-once")
    assert failed.repro == "skerry sim --seed 3 --break double-vote --transport direct"
    assert any("seed 3 FAILS vote-once" in line for line in said)
    assert not report.ok


def test_the_first_failure_can_end_a_campaign():
    made, _ = campaign(lambda plan, digest: outcome(plan, failures=(Failure("x", ""),)), fail_fast=True)
    assert made.run_seeds(range(50)).seeds == 1


def test_inconclusive_result_is_neither_a_failure_nor_clean():
    made, _ = campaign(lambda plan, digest: outcome(plan, unknown=("linearizable",)))
    report = made.run_seeds(range(3))
    assert (report.ok, report.undecided, report.unknown) == (True, True, {"linearizable": 3})


def seed_with(*kinds):
    return next(seed for seed in range(1000) if set(kinds) <= {fault.fault for fault in RunOptions().draw(seed).faults})


def test_a_failing_seed_is_shrunk_to_the_faults_that_matter():
    seed = seed_with("kill", "isolate")
    made, _ = campaign(fails_with("kill", "isolate"), shrink_trials=100)
    (failed,) = made.run_seeds([seed]).failures
    words = failed.shrunk.split()
    numbers = parse_faults(words[words.index("--faults") + 1])
    kept = RunOptions(faults=numbers).apply(draw_plan(seed)).faults
    assert sorted(fault.fault for fault in kept) == ["isolate", "kill"]
    assert ("--policy" in words) == (draw_plan(seed).profile.policy != "fifo")


def test_the_same_fault_drawn_twice_is_counted_twice_when_shrunk():
    plan = draw_plan(seed_with("kill"))
    doubled = plan.with_faults((plan.faults[0], plan.faults[0]))
    assert RunOptions(faults=(0, 1)).apply(doubled).faults == doubled.faults


def test_nondeterministic_seeds_are_reported():
    def execute(run, _):
        digest = f"{run.seed}{run.is_rerun and run.seed == 4}" if run.has_digest else ""
        return outcome(draw_plan(run.seed), digest=digest)

    report = Campaign(execute, RunOptions(), say=print).run_seeds(range(10), twice=[2, 4])
    assert (report.compared.seeds, report.compared.differing, report.ok) == (2, (4,), False)


def test_interrupt_returns_partial_results():
    def run(plan, digest):
        if plan.seed == 4:
            raise KeyboardInterrupt
        return outcome(plan, digest="d")

    made, _ = campaign(run)
    report = made.run_seeds(range(100), twice=range(100))
    assert (report.interrupted, report.seeds, report.ok, report.compared) == (True, 4, True, None)
    assert any("interrupted" in line for line in format_report(report))


def test_interrupt_while_shrinking_keeps_the_failure():
    calls = []

    def run(plan, digest):
        calls.append(plan)
        if len(calls) == 2:
            raise KeyboardInterrupt
        return fails_with()(plan, digest)

    report = campaign(run, shrink_trials=100)[0].run_seeds(range(3))
    assert (report.interrupted, [failed.seed for failed in report.failures]) == (True, [0])


def test_faults_are_named_by_their_numbers():
    plan = draw_plan(0)
    assert RunOptions(faults=(0, 2)).apply(plan).faults == (plan.faults[0], plan.faults[2])
    assert RunOptions(faults=()).apply(plan).faults == ()
    assert RunOptions(faults=()).repro_command(0) == "skerry sim --seed 0 --faults none"
    assert parse_faults("2,0,2") == (0, 2)
    with pytest.raises(ScenarioInvalid):
        RunOptions(faults=(99,)).apply(plan)
    with pytest.raises(ScenarioInvalid):
        parse_faults("all")


def test_report_is_json_serialisable():
    made, _ = campaign(lambda plan, digest: outcome(plan))
    report = made.run_seeds(range(3))
    assert msgspec.json.decode(msgspec.json.encode(msgspec.to_builtins(report)))["seeds"] == 3

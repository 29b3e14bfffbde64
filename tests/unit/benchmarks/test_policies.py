"""The policy benchmarks and their simple rules, on inputs whose results can be computed by hand."""

import json
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.__main__ import main
from benchmarks.policies import baselines, overcommit, rebalance, sites, waits, warm_pool
from benchmarks.policies.baselines import QueuedJob
from benchmarks.policies.planetlab import CLOUDSIM, read_days
from benchmarks.policies.results import Measured, against_first, markdown_tables
from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.model.features.sites import DAY_MS, HOUR_MS, CarbonSeries, Site
from skerry.errors import UsageError

TWO_NODES = replace(rebalance.EQUAL_NODES, nodes=rebalance.EQUAL_NODES.nodes[:2])


def write_day(traces: Path, percents: list[int], steps: int = 24) -> None:
    rows = [["vm", *(f"t{step}" for step in range(steps))], *([vm, *[use] * steps] for vm, use in enumerate(percents))]
    (traces / "planetlab").mkdir()
    (traces / "planetlab/day.csv").write_text("".join(",".join(map(str, row)) + "\n" for row in rows))


def balanced(traces: Path) -> dict[str, Measured]:
    return {row.policy: row for row in rebalance.balance_day("day", TWO_NODES, read_days(traces, TWO_NODES)["day"])}


def write_log(directory: Path, jobs: list[tuple[int, int, int]]) -> str:
    rows = [f"{4 * number},{submit_s},{run_s},{size}\n" for number, (submit_s, run_s, size) in enumerate(jobs)]
    (directory / "log.csv").write_text("job,submit_s,run_s,processors\n" + "".join(rows))
    return str(directory / "log.csv")


def test_rebalancing_is_measured_with_default_settings():
    for policy in (rebalance.BALANCE, rebalance.CONSOLIDATE, rebalance.DEFRAGMENT):
        assert policy == RebalancePolicy(strategies=policy.strategies)


def test_balance_is_compared_with_the_simple_rule_from_the_same_placement(tmp_path):
    write_day(tmp_path, [80, 0, 80, 0])
    rows = balanced(tmp_path)
    assert rows["No rebalancing"].value == pytest.approx(20)
    for policy in ("`balance`", "Simple: hottest to coldest", "The same, ignoring requests"):
        assert (rows[policy].value, rows[policy].note) == (pytest.approx(0), "1")


@pytest.mark.parametrize(
    ("vms", "steps", "problem"),
    [(25, 24, "1 of 25 jobs did not start"), (24, 24, "fill every node"), (4, 12, "ends within the first hour")],
)
def test_balance_refuses_a_day_that_it_cannot_measure(tmp_path, vms, steps, problem):
    write_day(tmp_path, [50] * vms, steps)
    with pytest.raises(UsageError, match=problem):
        balanced(tmp_path)


def test_consolidation_is_compared_with_first_fit_and_refuses_vms_that_do_not_start(tmp_path):
    write_day(tmp_path, [0] * 4, steps=12)
    workload = read_days(tmp_path, CLOUDSIM)["day"]
    hosts = replace(CLOUDSIM, nodes=CLOUDSIM.nodes[:4], overcommit=rebalance.OVERCOMMIT)
    kwh = {row.policy: row.value for row in rebalance.consolidate_day("day", hosts, workload)}
    assert kwh["Simple: first fit decreasing"] == pytest.approx(2 * 0.086)  # two small hosts idle for an hour
    with pytest.raises(UsageError, match="did not start"):
        list(rebalance.consolidate_day("day", replace(hosts, nodes=hosts.nodes[:1]), workload))


def test_directory_without_days_is_a_usage_error(tmp_path, capsys):
    assert main(["rebalance", "--traces", str(tmp_path)]) == 2
    assert "has no .csv" in capsys.readouterr().err


def test_hottest_to_coldest_moves_only_after_it_has_seen_the_load_and_only_to_a_node_with_room():
    demand, first = np.array([[0.0, 0, 0], [9, 9, 0], [9, 9, 0]]), np.array([0, 0, 1])
    assert baselines.hottest_to_coldest(demand, first, 2).tolist() == [[0, 0, 1], [0, 0, 1], [1, 0, 1]]
    assert (baselines.hottest_to_coldest(demand, first, 2, vms_per_node=1) == first).all()


def test_plain_queue_skips_a_job_that_does_not_fit_and_follows_the_rank():
    jobs = [QueuedJob(0, 0, 10, 1, 2), QueuedJob(2, 1, 10, 2, 2), QueuedJob(3, 2, 3, 1, 2), QueuedJob(1, 3, 10, 2, 2)]
    assert baselines.plain_queue(jobs, [2, 2]) == [0, 20, 2, 10]
    with pytest.raises(ValueError, match="does not fit"):
        baselines.plain_queue(jobs, [3])


def test_easy_backfills_only_jobs_that_end_in_time_or_fit_beside_the_reservation():
    shapes = [(10, 2), (10, 4), (50, 1), (50, 1), (5, 1)]
    jobs = [QueuedJob(0, at_ms, run_ms, 1, size) for at_ms, (run_ms, size) in enumerate(shapes)]
    assert baselines.easy_backfilling(jobs, 5) == [0, 10, 2, 20, 4]


def test_simple_rule_vacates_a_node_only_if_all_its_vms_fit_on_nodes_in_use():
    requests, free = np.array([[1.0], [3], [2]]), np.array([[3.0], [1], [2], [4]])
    placement = np.arange(3)
    assert baselines.vacate_nodes(requests, free, placement) == 1
    assert (placement.tolist(), free.ravel().tolist()) == ([1, 1, 2], [4, 0, 2, 4])


def test_deadline_table_has_the_plain_queue_where_it_beats_the_default_queue(tmp_path, capsys):
    # The default queue reserves the machine for the second job, so the short jobs wait for hours.
    log = write_log(tmp_path, [(0, 20_000, 64), (100, 30_000, 128), (9_000, 60, 1), (9_100, 60, 1)])
    assert main(["deadlines", log, "--time-scale", "1", "-o", "json"]) == 0
    on_time = {row["policy"]: row["on_time_percent"] for row in json.loads(capsys.readouterr().out)["rows"]}
    assert on_time["Simple: plain queue by arrival"] == on_time["Simple: plain queue by deadline"] == 100
    assert on_time["Skerry with deadlines"] == 100
    assert on_time["Skerry's default queue"] == 50


def test_deadline_benchmark_refuses_a_job_that_can_never_run(tmp_path, capsys):
    assert main(["deadlines", write_log(tmp_path, [(0, 60, 129)])]) == 2
    assert "fits on 128 processors" in capsys.readouterr().err


def test_waiting_equals_the_best_hour_rules_on_a_grid_with_a_weak_daily_cycle():
    grams = [392.0 if hour % 24 == 6 else 400.0 for hour in range(9 * 24)]
    times_ms = tuple(20_000 * DAY_MS + hour * HOUR_MS for hour in range(len(grams)))
    at_once, *others = sites.one_hour_jobs("weak", [Site("weak", carbon=CarbonSeries(times_ms, tuple(grams)))])
    assert at_once.value == 400
    assert [row.value for row in others] == pytest.approx([392] * 5, abs=0.1)


def test_best_hour_rule_reads_only_the_past():
    hours = np.arange(100.0).reshape(-1, 1)
    assert baselines.same_hours(hours, 48, 30, (1,)).max() == 47


def test_warm_pool_of_one_equals_the_fixed_pool():
    arrivals_s = [1, 1.0005, 2, 3]
    assert warm_pool.warm_share(arrivals_s, 0.001) == (baselines.fixed_pool(arrivals_s, 0.001, 1), 1) == (0.75, 1)
    assert baselines.fixed_pool(arrivals_s, 0.001, 2) == 1


def test_table_shows_changes_from_the_first_row_and_refuses_a_first_row_of_zero():
    cells = list(against_first("kWh", "day", [Measured("plain", 200), Measured("other", 150, "3 moves")]))
    assert markdown_tables(cells).splitlines()[2:] == ["| plain | 200.0 |", "| other | -25.0% (3 moves) |"]
    with pytest.raises(UsageError, match="is 0"):
        list(against_first("kWh", "day", [Measured("plain", 0), Measured("other", 0)]))


def test_utilisation_counts_only_work_before_the_last_submission_and_needs_a_saturating_load(tmp_path):
    (tmp_path / "swf_nasa").mkdir()
    write_log(tmp_path / "swf_nasa", [(0, 1, 1)] * 3 + [(100, 500, 96), (110, 500, 64), (200, 500, 64)])
    assert [cell.text for cell in waits.utilisation(tmp_path, log=waits.NASA, scale=1)] == ["75.0%"] * 4
    with pytest.raises(UsageError, match="offers a load of only"):
        list(waits.utilisation(tmp_path, log=waits.NASA, scale=100))


def test_estimates_let_a_short_job_run_beside_a_reservation(tmp_path):
    (tmp_path / "swf_kth").mkdir()
    jobs = [(0, 1, 1)] * 3 + [(0, 20_000, 50), (100, 30_000, 100), (18_000, 60, 1)]
    write_log(tmp_path / "swf_kth", jobs)
    cells = waits.compare(tmp_path, log=waits.KTH, scales=(1,))
    means = {cell.policy: cell.value for cell in cells if cell.case.endswith("mean")}
    assert means["Skerry, with estimates"] == pytest.approx(means["EASY, true run times"], abs=0.1)
    assert means["Skerry, no estimates"] > 2 * means["Skerry, with estimates"]


def test_noise_floor_is_zero_for_predictable_loads_and_equals_the_deviation_of_pure_noise():
    steady = np.tile(np.arange(40.0), (300, 1))
    assert baselines.noise_floor(steady, nodes=4, history=3) == pytest.approx(0, abs=1e-6)
    noisy = 50 + np.random.default_rng(0).normal(size=(300, 400))
    deviation = noisy.reshape(300, 100, 4).sum(axis=2).std(axis=1).mean()
    assert baselines.noise_floor(noisy, nodes=100, history=3) == pytest.approx(deviation, rel=0.02)


def test_overcommit_counts_used_cpu_and_unserved_demand_and_needs_more_vms_than_fit(tmp_path):
    write_day(tmp_path, [75] * 9, steps=2)
    one_node = replace(TWO_NODES, nodes=TWO_NODES.nodes[:1])
    workload = read_days(tmp_path, one_node)["day"]
    rows = {row.policy: (row.value, row.note) for row in overcommit.used_cpu("day", one_node, workload)}
    assert rows["No overcommit"] == (75, "0.00%")
    assert rows["CPU 2"] == (100, "33.33%")  # eight VMs want six of the four cores
    with pytest.raises(UsageError, match="all VMs fit"):
        list(overcommit.used_cpu("day", TWO_NODES, workload))

"""Campaigns on a real Dask cluster."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
from pathlib import Path

import dask.config
import pytest
import yaml

from cluster.errors import SkerryError
from skerry.experiments.campaign.dask_workers import DaskWorkers
from skerry.experiments.campaign.pool import TrialPool
from testbed.polling import until
from tests.support.clusters.dask_cluster import dask_cluster
from tests.support.fakes.workers import Probe, attempts, is_alive

EXAMPLE = Path(__file__).parents[3] / "examples/search/availability.toml"
OTHER_VERSION = """
import importlib.metadata
real = importlib.metadata.version
importlib.metadata.version = lambda name: "0.0.1" if name == "skerry" else real(name)
"""


@pytest.fixture
def cluster(tmp_path):
    with dask_cluster(tmp_path / "dask") as running:
        yield running


@pytest.fixture
def said():
    return []


@pytest.fixture
def pool(cluster, said):
    tls = yaml.safe_load((cluster.directory / "tls.yaml").read_text())
    with dask.config.set(dask.config.merge(dask.config.config, tls)):
        workers = DaskWorkers(cluster.address, None, {}, said.append, has_secrets=True)
    with contextlib.closing(TrialPool(workers, lambda task: task, said.append)) as made:
        yield made


def skerry(cluster, *arguments, **variables):
    command = [sys.executable, "-m", "skerry", *map(str, arguments)]
    return subprocess.run(command, env=cluster.environment | variables, capture_output=True, text=True, timeout=280)


def start_worker_with(cluster, name, customization):
    (cluster.directory / name).mkdir()
    (cluster.directory / name / "sitecustomize.py").write_text(customization)
    cluster.start_worker(name, PYTHONPATH=str(cluster.directory / name))


def test_sweep_returns_the_report_of_its_failure_and_only_the_result_of_its_pass(cluster, tmp_path):
    cluster.start_worker("w1")
    scenario = 'name = "brief"\nduration = "1s"\nparams.limit = 0\nexpect.budget.write_p50_ms = "${limit}"'
    (tmp_path / "brief.toml").write_text(scenario)
    options = ("--vary=limit=0,1000", "--seeds=1", "--dask", cluster.address, "--out", tmp_path / "out", "-o", "json")
    done = skerry(cluster, "chaos", "sweep", tmp_path / "brief.toml", *options)
    assert done.returncode == 1, done.stderr
    (failed,), (passed,) = (point["runs"] for point in json.loads(done.stdout)["points"])
    assert "write_p50_ms" in Path(failed["report"]).read_text()
    assert list(Path(failed["trace"]).glob("*.jsonl"))
    assert (passed["verdict"], passed["report"], passed["trace"]) == ("pass", "", "")


@pytest.mark.slow
def test_seeds_and_a_search_give_the_same_results_as_on_one_local_worker(cluster, tmp_path):
    cluster.start_worker("w1")
    cluster.start_worker("w2")
    limits = ("--param=replicas=3", "--param=duration=2s", "--fault=isolate", "--max-faults=2")
    commands = {
        "results.jsonl": ("sim", "--from=3", "--seeds=2", "--compare=2"),
        "search.json": ("chaos", "search", EXAMPLE, "--backend=sim", "--break=no-check-quorum", *limits),
    }
    for file, command in commands.items():
        here = skerry(cluster, *command, "--workers=1", "--out", tmp_path / f"here-{file}")
        there = skerry(cluster, *command, "--dask", cluster.address, "--out", tmp_path / f"there-{file}")
        assert here.returncode == there.returncode == (file == "search.json"), there.stderr
        assert (tmp_path / f"here-{file}" / file).read_text() == (tmp_path / f"there-{file}" / file).read_text()
    assert (tmp_path / "there-search.json/report.html").exists()


@pytest.mark.slow
def test_trial_of_a_killed_worker_ends_and_runs_again_on_one_that_joins_later(cluster, pool, tmp_path):
    worker = cluster.start_worker("w1")
    pool.result(Probe(tmp_path, "warm"))

    def replace_worker():
        (pid,) = until(lambda: attempts(tmp_path, "a"))
        worker.kill()
        until(lambda: not is_alive(pid))
        (tmp_path / "go").touch()
        cluster.start_worker("w2")

    thread = threading.Thread(target=replace_worker)
    thread.start()
    assert pool.result(Probe(tmp_path, "a", waits_for="go"))[0] == "a"
    thread.join()
    assert len(attempts(tmp_path, "a")) == 2


@pytest.mark.slow
def test_trial_that_is_no_longer_wanted_is_stopped_on_its_worker(cluster, pool, tmp_path):
    cluster.start_worker("w1")
    cluster.start_worker("w2")
    pool.result(Probe(tmp_path, "a", waits_for="b.*"), [Probe(tmp_path, "b", waits_for="never")])
    pool.close()
    until(lambda: not is_alive(*attempts(tmp_path, "b")))


@pytest.mark.slow
def test_unfit_workers_are_refused_with_the_reason_and_the_others_go_on(cluster, pool, said, tmp_path):
    start_worker_with(cluster, "old", OTHER_VERSION)
    start_worker_with(cluster, "bare", "import sys; sys.modules['skerry'] = None")
    cluster.start_worker("rootless", CANNOT_RUN="1")
    refused = skerry(cluster, "sim", "--dask", cluster.address, "--seeds=1", "--from=4", "--compare=0")
    assert (refused.returncode, refused.stderr.count("is refused")) == (0, 2), refused.stderr
    cluster.start_worker("good")
    tasks = [Probe(tmp_path, name) for name in "abcd"]
    assert [pool.result(task, tasks[number:])[0] for number, task in enumerate(tasks, 1)] == list("abcd")
    refusals = "\n".join(line for line in said if "is refused" in line)
    for reason in ("it has Skerry 0.0.1", "No module named 'skerry", "this needs root (use sudo)"):
        assert refusals.count(reason) == 1, refusals


@pytest.mark.slow
def test_campaign_without_a_fit_worker_ends_with_the_reason(cluster):
    start_worker_with(cluster, "old", OTHER_VERSION)
    done = skerry(cluster, "sim", "--dask", cluster.address)
    assert (done.returncode, "can run the trials: it has Skerry 0.0.1" in done.stderr, done.stdout) == (6, True, "")


@pytest.mark.slow
def test_loss_of_the_scheduler_is_an_error(cluster, pool, tmp_path):
    cluster.start_worker("w1")
    thread = threading.Thread(target=lambda: until(lambda: attempts(tmp_path, "a")) and cluster.scheduler.kill())
    thread.start()
    with pytest.raises(SkerryError, match="does not respond"):
        pool.result(Probe(tmp_path, "a", waits_for="never"))
    thread.join()


@pytest.mark.slow
def test_client_without_the_key_is_kept_out(cluster, tmp_path):
    cluster.start_worker("w1")
    with dask_cluster(tmp_path / "other") as stranger:
        assert skerry(stranger, "sim", "--dask", cluster.address).returncode == 4
    done = skerry(cluster, "sim", "--dask", cluster.address, DASK_CONFIG="")
    assert (done.returncode, "TLS" in done.stderr) == (2, True), done.stderr


def test_address_with_tls_but_no_key_gets_only_an_error():
    command = [sys.executable, "-m", "skerry", "sim", "--dask=tls://127.0.0.1:1"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "Traceback" in done.stderr) == (2, False), done.stderr


def test_secrets_do_not_cross_the_network_without_tls():
    with pytest.raises(SkerryError, match="without TLS"):
        DaskWorkers("scheduler.invalid:8786", None, {}, print, has_secrets=True)

"""The pool of a campaign, on real processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading

import pytest

from cluster.errors import SkerryError
from skerry.errors import exit_code
from skerry.experiments.campaign import pool as pool_module
from skerry.experiments.campaign.pool import ATTEMPTS_MAX, TRIALS_AHEAD, LocalWorkers, Pace, TrialPool
from skerry.experiments.signals import deferring_signals
from testbed.polling import until
from tests.support.fakes.workers import InlineWorkers, Probe, attempts, is_alive


@pytest.fixture(scope="module")
def workers():
    shared = LocalWorkers(2)
    yield shared
    shared.close()


@pytest.fixture
def said():
    return []


@pytest.fixture
def pool(workers, said):
    return TrialPool(workers, lambda task: task, said.append)


def test_later_trials_run_while_an_earlier_one_is_awaited_and_each_runs_once(pool, tmp_path):
    tasks = [Probe(tmp_path, "a", waits_for="c.*"), Probe(tmp_path, "b"), Probe(tmp_path, "c")]
    results = [pool.result(task, tasks[number:]) for number, task in enumerate(tasks, 1)]
    assert [(name, [pid]) for name, pid, _ in results] == [(name, attempts(tmp_path, name)) for name in "abc"]
    assert len({os.getpid(), *(pid for _, pid, _ in results)}) == 4


def test_trial_that_is_no_longer_wanted_is_stopped(pool, tmp_path):
    pool.result(Probe(tmp_path, "a", waits_for="b.*"), [Probe(tmp_path, "b", waits_for="never")])
    assert pool.result(Probe(tmp_path, "c"))[0] == "c"
    until(lambda: not is_alive(*attempts(tmp_path, "b")))


def test_trial_whose_process_dies_runs_again_but_not_for_ever(pool, said, tmp_path):
    assert pool.result(Probe(tmp_path, "once", deaths=1))[0] == "once"
    assert said == ["a trial runs again, because its process died"]
    with pytest.raises(SkerryError, match="was lost") as raised:
        pool.result(Probe(tmp_path, "always", deaths=100))
    assert (len(attempts(tmp_path, "always")), exit_code(raised.value)) == (ATTEMPTS_MAX, 6)


def test_error_is_raised_only_when_its_trial_is_asked_for(pool, tmp_path):
    refused, broken = Probe(tmp_path, "b", error="refusal"), Probe(tmp_path, "c", error="bug")
    pool.result(Probe(tmp_path, "a", waits_for="c.*"), [refused, broken])
    with pytest.raises(SkerryError, match=r"this needs root \(use sudo\)") as raised:
        pool.result(refused, [broken])
    assert exit_code(raised.value) == 2
    with pytest.raises(RuntimeError, match="a deliberate bug"):
        pool.result(broken)


def test_rerun_has_another_hash_seed(pool, tmp_path):
    first, second, rerun = (pool.result(Probe(tmp_path, name, needs_other_hash_seed=name == "c"))[2] for name in "abc")
    assert first == second != rerun


def test_interruption_stops_every_trial_and_starts_none(pool, tmp_path):
    first, *others = (Probe(tmp_path, name, waits_for="never") for name in "abc")

    def interrupt():
        until(lambda: attempts(tmp_path, "a") and attempts(tmp_path, "b"))
        os.kill(os.getpid(), signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    with pytest.raises(KeyboardInterrupt), deferring_signals():  # noqa: PT012
        thread.start()
        pool.result(first, others)
    thread.join()
    until(lambda: not any(map(is_alive, attempts(tmp_path, "*"))))
    assert not attempts(tmp_path, "c")


CALLER = """
import pathlib, sys
from skerry.experiments.campaign.pool import LocalWorkers, TrialPool
from tests.support.fakes.workers import Probe
TrialPool(LocalWorkers(1), lambda task: task, print).result(Probe(pathlib.Path(sys.argv[1]), "a", waits_for="never"))
"""


@pytest.mark.slow
def test_no_process_outlives_a_killed_campaign(tmp_path):
    with subprocess.Popen([sys.executable, "-c", CALLER, tmp_path]) as caller:
        (trial,) = until(lambda: attempts(tmp_path, "a"))
        server = os.getsid(trial)
        caller.kill()
    until(lambda: not is_alive(trial) and not is_alive(server))


def test_trials_run_only_so_far_ahead_of_a_slow_one(tmp_path):
    class SlowFirst(InlineWorkers):
        polls = 0

        def submit(self, task):
            future = super().submit(task)
            if task.name == "0":
                future.done = lambda: self.polls > 200
            return future

        def count_slots(self):
            self.polls += 1
            return 2

    pool = TrialPool(SlowFirst(2), lambda number: Probe(tmp_path, str(number)), print)
    pool.result(0, range(1, 10**9))
    assert len(attempts(tmp_path, "*")) == 2 * TRIALS_AHEAD


def test_time_left_allows_for_the_trials_that_run_side_by_side(monkeypatch):
    pace, now = Pace(), [100.0]
    monkeypatch.setattr(pool_module, "time", type("Clock", (), {"monotonic": lambda: now[0]}))
    assert pace.describe(10, slots=4) == "", "a resumed campaign has measured nothing yet"
    pace.start()
    now[0] += 60
    assert [pace.describe(left, slots=4) for left in (0, 4, 40, 4000)] == [
        "",
        ", about 60 s left",
        ", about 10 min left",
        ", about 16.7 h left",
    ]

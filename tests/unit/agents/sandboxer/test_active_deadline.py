"""Enforcement of an attempt's active deadline by the sandboxer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from agents.sandboxer import adoption, events, protocol
from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.cgroups.detect import NoCgroups
from agents.sandboxer.core import meta_to_record
from cluster.runtime.exits import Exit
from tests.support.sandboxer_driver import CALLER, MS, Driver, of, spec

SIGNALLED = events.ExitStatus(None, 15)
WORDS = "ran longer than its activeDeadlineSeconds of 5"
BOUND: dict[str, Any] = {"active_deadline_ms": 5000, "grace_ms": 400}
CARD = spec(**BOUND).meta


def test_deadline_sends_sigterm_then_sigkill_and_reports_timeout() -> None:
    driver = Driver()
    driver.now_ms = 100
    card = driver.running(**BOUND)
    assert driver.core.next_deadline_ns() == 5100 * MS
    assert not of(driver.step(events.Tick(), after_ms=4999), events.Terminate)
    effects = driver.step(events.Tick(), after_ms=1)
    assert of(effects, events.Terminate) == [events.Terminate(card.key)]
    assert [told.active_deadline_ms for told in of(effects, events.TimedOut)] == [5000]
    assert driver.core.next_deadline_ns() == 5500 * MS
    assert of(driver.step(events.Tick(), after_ms=400), events.Kill)
    ended = driver.end(card, events.ExitStatus(None, 9))
    assert ended == Exit(code=None, signal=9, reason="timeout", status_known=True, detail=WORDS)


def test_exit_before_the_deadline_is_normal_and_exit_after_it_is_a_timeout() -> None:
    driver = Driver()
    assert driver.end(driver.running(**BOUND), events.ExitStatus(0, None)).reason == "exited"
    assert driver.core.next_deadline_ns() is None
    card = driver.running(**BOUND, epoch=6)
    driver.step(events.Tick(), after_ms=5000)
    ended = driver.end(card, events.ExitStatus(0, None))
    assert (ended.reason, ended.code) == ("timeout", 0)


def test_already_stopping_attempt_keeps_its_reason_and_grace() -> None:
    driver = Driver()
    card = driver.running(**BOUND)
    driver.step(events.StopRequested(CALLER, card.allocation, card.epoch, 60_000), after_ms=4000)
    assert not driver.step(events.Tick(), after_ms=1000)
    assert driver.core.next_deadline_ns() == 64_000 * MS
    assert driver.end(card, SIGNALLED).reason == "stopped"


def test_stop_after_the_deadline_keeps_reason_timeout() -> None:
    driver = Driver()
    card = driver.running(**BOUND)
    driver.step(events.Tick(), after_ms=5000)
    driver.step(events.StopRequested(CALLER, card.allocation, card.epoch, 100))
    assert driver.core.next_deadline_ns() == 5100 * MS, "a stop may shorten the grace"
    assert driver.end(card, SIGNALLED).reason == "timeout"


@pytest.mark.parametrize(("began_ms", "state"), [(-4000, "running"), (-4001, "stopping"), (-90_000, "stopping")])
def test_the_next_sandboxer_counts_from_the_same_start(began_ms: int, state: str) -> None:
    found = events.RecoveredAttempt(CARD, 100, 0, None, 0, started_ns=began_ms * MS)
    driver = Driver(events.RecoveredState({}, (found,)))
    driver.step(events.Tick(), after_ms=999)
    assert driver.core.records()[0].state == state


@pytest.mark.parametrize("status", [None, events.ExitStatus(None, None, "unseen")], ids=["runs", "ended"])
def test_timeout_in_progress_survives_a_sandboxer_restart(status: events.ExitStatus | None) -> None:
    driver = Driver(
        events.RecoveredState({}, (events.RecoveredAttempt(CARD, 100, 0, status, 0, stop_reason="timeout"),))
    )
    if status is None:
        assert of(driver.effects, events.Terminate)
        driver.step(events.MainExited(CARD.key, SIGNALLED, 0))
    driver.step(events.CgroupEmpty(CARD.key))
    [record] = driver.core.records()
    assert (record.exit.reason, record.exit.status_known) == ("timeout", status is None)
    assert WORDS in record.exit.detail


def test_deadline_reason_and_detail_survive_restarts(tmp_path: Path) -> None:
    groups = NoCgroups(str(tmp_path / "groups"))
    groups.prepare()
    identity = adoption.encode_identity(CARD, "boot", {"pid": 1 << 22, "ticks": 700})
    groups.create(protocol.directory_name(*CARD.key), Limits(0, 0, 0), identity)
    stop = {"k": "stop", "a": CARD.allocation, "e": CARD.epoch}
    records: list[dict[str, Any]] = [{"k": "boot", "b": "boot"}, {"k": "intent", **meta_to_record(CARD)}]
    for reason, written in (("stopped", stop), ("timeout", {**stop, "r": "timeout"})):
        again = [*records, written]
        for _ in range(2):
            recall = adoption.rebuild(groups, again, "boot")
            [survivor] = recall.state.attempts
            assert (survivor.meta, survivor.stop_reason, survivor.started_ns) == (CARD, reason, 7000 * MS)
            again = json.loads(json.dumps(recall.records))
    driver = Driver(recall.state)
    driver.step(events.CgroupEmpty(CARD.key))
    exited = of(driver.effects, events.AppendJournal)[-1].record
    recall = adoption.rebuild(groups, [*records, exited], "boot")
    assert Driver(recall.state).core.records()[0].exit == Exit(**exited["x"]), "the words are not said twice"

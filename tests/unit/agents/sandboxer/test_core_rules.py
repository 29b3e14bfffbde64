"""The sandboxer's state machine, with one test per rule."""

from __future__ import annotations

import json
from typing import Any

import pytest

from agents.prestart.start_request import spec_of
from agents.sandboxer import events
from agents.sandboxer.core import EXITED_MAX
from agents.sandboxer.messages import parse
from agents.sandboxer.spec import PROVISIONAL_BASE
from cluster.runtime.exits import Exit
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment
from tests.support.sandboxer_driver import CALLER, MS, Driver, of, refusal, spec


def test_nothing_is_spawned_before_its_intent_is_durable() -> None:
    driver = Driver(durable=False)
    effects = driver.step(events.StartRequested(CALLER, spec()))
    [intent] = of(effects, events.AppendJournal)
    assert intent.record["k"] == "intent"
    assert not of(effects, events.Spawn)
    assert [effect.spec for effect in of(driver.step(events.Journaled(intent.sequence)), events.Spawn)] == [spec()]


def test_a_start_is_answered_once_the_program_runs() -> None:
    driver = Driver()
    assert not of(driver.step(events.StartRequested(CALLER, spec())), events.Reply)
    driver.step(events.Spawned(spec().meta.key, 100, 7))
    [reply] = of(driver.step(events.Executed(spec().meta.key)), events.Reply)
    assert reply.caller == CALLER
    assert (reply.fields["record"].state, reply.fields["record"].pid) == ("running", 100)


def test_failed_start_does_not_show_a_variable_in_the_name_of_the_program() -> None:
    job = resolve_object({"name": "web", "command": ["/opt/$(PIN)/run"], "env": {"PIN": "7391"}})
    started, driver = parse(json.loads(json.dumps(spec_of(Assignment("default/web.0", 5, 1, job.workload))))), Driver()
    driver.step(events.StartRequested(CALLER, started))
    driver.step(events.StartFailed(started.meta.key, "executing '/opt/7391/run': No such file or directory"))
    [reply] = of(driver.step(events.CgroupEmpty(started.meta.key)), events.Reply)
    assert reply.fields["record"].exit.detail.startswith("no such file")
    assert "7391" not in reply.fields["record"].exit.detail


def test_the_same_start_twice_is_one_workload() -> None:
    driver = Driver()
    driver.step(events.StartRequested(CALLER, spec()))
    driver.step(events.StartRequested(events.Caller(2, 9), spec()))
    driver.step(events.Spawned(spec().meta.key, 100, 0))
    replies = of(driver.step(events.Executed(spec().meta.key)), events.Reply)
    assert [reply.caller for reply in replies] == [CALLER, events.Caller(2, 9)]
    assert len(of(driver.effects, events.Spawn)) == 1
    assert len(of(driver.step(events.StartRequested(CALLER, spec())), events.Reply)) == 1


def test_the_same_epoch_with_another_specification_is_refused() -> None:
    driver = Driver()
    driver.running()
    assert refusal(driver.step(events.StartRequested(CALLER, spec(command=["other"])))) == "spec-changed"


@pytest.mark.parametrize("epoch", [1, 4])
def test_an_epoch_at_or_below_the_floor_never_starts(epoch: int) -> None:
    driver = Driver(events.RecoveredState({"default/web.0": 4}, ()))
    assert refusal(driver.step(events.StartRequested(CALLER, spec(epoch=epoch)))) == "stale-epoch"
    assert not of(driver.effects, events.Spawn)


def test_provisional_epoch_fences_and_stops_only_itself() -> None:
    driver, high = Driver(), PROVISIONAL_BASE + 9
    for epoch in (high, 5, high - 1):
        card = driver.running(epoch=epoch)
        assert not of(driver.step(events.StopRequested(CALLER, "default/web.0", high + 1, 0)), events.Kill)
        assert driver.end(card, events.ExitStatus(0, None)).reason == "exited"
    driver.step(events.ForgetRequested(CALLER, "default/web.0", high))
    for epoch in (high, high + 1):
        assert refusal(driver.step(events.StartRequested(CALLER, spec(epoch=epoch)))) == "stale-epoch"


def test_stop_fences_before_its_record_is_durable() -> None:
    driver = Driver(durable=False)
    [reply] = of(driver.step(events.StopRequested(CALLER, "default/web.0", 5, 0)), events.Reply)
    assert reply.fields == {"record": None}
    assert refusal(driver.step(events.StartRequested(CALLER, spec(epoch=5)))) == "stale-epoch"


def test_fence_below_a_pending_start_survives_that_starts_rollback() -> None:
    driver = Driver(durable=False)
    driver.step(events.StartRequested(CALLER, spec(epoch=5)))
    driver.step(events.StopRequested(CALLER, "default/web.0", 3, 0))
    driver.step(events.JournalFailed("no space"))
    driver.step(events.JournalRecovered())
    assert refusal(driver.step(events.StartRequested(CALLER, spec(epoch=3)))) == "stale-epoch"
    assert not of(driver.step(events.StartRequested(CALLER, spec(epoch=4))), events.Reject)


def test_newer_epoch_waits_for_the_older_attempt_to_exit() -> None:
    driver = Driver()
    card = driver.running(epoch=5)
    effects = driver.step(events.StartRequested(CALLER, spec(epoch=6)))
    assert refusal(effects) == "epoch-busy"
    assert of(effects, events.Reject)[0].retryable
    driver.end(card, events.ExitStatus(0, None))
    assert not of(driver.step(events.StartRequested(CALLER, spec(epoch=6))), events.Reject)


def test_a_stop_before_the_spawn_cancels_it() -> None:
    driver = Driver(durable=False)
    [intent] = of(driver.step(events.StartRequested(CALLER, spec())), events.AppendJournal)
    effects = driver.step(events.StopRequested(events.Caller(2, 2), "default/web.0", 5, 1000))
    [announced] = of(effects, events.Announce)
    assert (announced.kind, announced.record.exit.reason) == ("exited", "stopped")
    assert not of(driver.step(events.Journaled(intent.sequence)), events.Spawn)


def test_a_stop_terminates_then_kills_after_the_grace() -> None:
    driver = Driver()
    card = driver.running()
    effects = driver.step(events.StopRequested(CALLER, "default/web.0", 5, 1000))
    assert of(effects, events.Terminate)
    assert not of(effects, events.Kill)
    assert driver.core.next_deadline_ns() == 1000 * MS
    assert not of(driver.step(events.Tick(), 999), events.Kill)
    assert of(driver.step(events.Tick(), 1), events.Kill)
    assert of(driver.step(events.Tick(), 1000), events.Kill), "it is killed again if something is left"
    assert driver.end(card, events.ExitStatus(None, 9)).reason == "stopped"


def test_stop_affects_only_its_allocation_and_no_later_epoch() -> None:
    driver = Driver()
    driver.running(allocation="default/other.0", epoch=3)
    driver.running(epoch=5)
    assert not of(driver.step(events.StopRequested(CALLER, "default/web.0", 4, 0)), events.Kill)
    assert of(driver.step(events.StopRequested(CALLER, "default/web.0", 5, 0)), events.Kill) == [
        events.Kill(("default/web.0", 5))
    ]


def test_a_second_stop_may_shorten_the_grace_but_not_lengthen_it() -> None:
    driver = Driver()
    driver.running()
    driver.step(events.StopRequested(CALLER, "default/web.0", 5, 1000))
    driver.step(events.StopRequested(CALLER, "default/web.0", 5, 5000))
    assert driver.core.next_deadline_ns() == 1000 * MS
    driver.step(events.StopRequested(CALLER, "default/web.0", 5, 100))
    assert driver.core.next_deadline_ns() == 100 * MS


def test_stop_is_journaled_with_its_reason() -> None:
    driver = Driver()
    card = driver.running()
    records = [
        effect.record for effect in of(driver.step(events.StopRequested(CALLER, *card.key, 500)), events.AppendJournal)
    ]
    assert {"k": "stop", "a": card.allocation, "e": card.epoch, "r": "stopped"} in records


def test_a_stop_without_grace_kills_at_once() -> None:
    driver = Driver()
    driver.running()
    effects = driver.step(events.StopRequested(CALLER, "default/web.0", 5, 0))
    assert of(effects, events.Kill)
    assert not of(effects, events.Terminate)


def test_stop_of_an_exited_attempt_only_returns_its_record() -> None:
    driver = Driver()
    card = driver.running()
    driver.end(card, events.ExitStatus(0, None))
    (answer,) = driver.step(events.StopRequested(CALLER, *card.key, 0))
    assert isinstance(answer, events.Reply)
    assert answer.fields["record"].exit.code == 0


def test_an_exit_is_announced_only_when_no_process_is_left() -> None:
    driver = Driver()
    card = driver.running()
    effects = driver.step(events.MainExited(card.key, events.ExitStatus(0, None), 0))
    assert of(effects, events.Kill)
    assert not of(effects, events.Announce)
    assert [effect.kind for effect in of(driver.step(events.CgroupEmpty(card.key)), events.Announce)] == ["exited"]


def test_cgroups_are_removed_only_after_the_exit_is_durable() -> None:
    driver = Driver()
    card = driver.running()
    driver.durable = False
    driver.step(events.MainExited(card.key, events.ExitStatus(0, None), 0))
    effects = driver.step(events.CgroupEmpty(card.key))
    [exited] = of(effects, events.AppendJournal)
    assert not of(effects, events.Release)
    assert of(driver.step(events.Journaled(exited.sequence)), events.Release) == [events.Release(card.key)]


@pytest.mark.parametrize(
    ("status", "oom_kills", "expected"),
    [
        (events.ExitStatus(0, None), 0, ("exited", 0, None, True)),
        (events.ExitStatus(137, None), 0, ("exited", 137, None, True)),
        (events.ExitStatus(None, 11), 0, ("signaled", None, 11, True)),
        (events.ExitStatus(None, 9), 1, ("oom", None, 9, True)),
        (events.ExitStatus(1, None), 1, ("oom", 1, None, True)),
        (events.ExitStatus(0, None), 1, ("oom", 0, None, True)),
        (events.ExitStatus(None, None), 0, ("lost", None, None, False)),
        (events.ExitStatus(None, None), 1, ("lost", None, None, False)),
    ],
)
def test_exit_reason_is_derived_from_status_and_oom_kills(
    status: events.ExitStatus, oom_kills: int, expected: tuple[str, int | None, int | None, bool]
) -> None:
    driver = Driver()
    ended = driver.end(driver.running(), status, oom_kills)
    assert (ended.reason, ended.code, ended.signal, ended.status_known) == expected
    assert ("OOM killer" in ended.detail) == (oom_kills > 0 and ended.reason != "oom")


def test_oom_kills_the_whole_workload_and_is_announced_once() -> None:
    driver = Driver()
    card = driver.running()
    effects = driver.step(events.OomKilled(card.key, 1))
    assert [effect.kind for effect in of(effects, events.Announce)] == ["oom"]
    assert of(effects, events.Kill)
    assert not of(driver.step(events.OomKilled(card.key, 1)), events.Announce)
    assert driver.end(card, events.ExitStatus(None, 9), 1).reason == "oom"


def test_failed_start_has_a_reason_and_no_exit_status() -> None:
    driver = Driver()
    driver.step(events.StartRequested(CALLER, spec()))
    driver.step(events.Spawned(spec().meta.key, 100, 0))
    driver.step(events.StartFailed(spec().meta.key, "executing 'x': No such file or directory"))
    driver.step(events.MainExited(spec().meta.key, events.ExitStatus(127, None), 0))
    [reply] = of(driver.step(events.CgroupEmpty(spec().meta.key)), events.Reply)
    assert reply.fields["record"].exit == Exit(
        code=None,
        signal=None,
        reason="start-failed",
        status_known=False,
        detail="executing 'x': No such file or directory",
    )


def test_a_broken_journal_refuses_starts_and_lets_stops_through() -> None:
    driver = Driver()
    card = driver.running(allocation="default/old.0")
    driver.durable = False
    driver.step(events.StartRequested(CALLER, spec()))
    assert refusal(driver.step(events.JournalFailed("no space"))) == "journal-failed"
    assert refusal(driver.step(events.StartRequested(CALLER, spec()))) == "journal-failed"
    assert of(driver.step(events.StopRequested(CALLER, "default/old.0", 5, 0)), events.Kill)
    driver.step(events.MainExited(card.key, events.ExitStatus(None, 9), 0))
    effects = driver.step(events.CgroupEmpty(card.key))
    assert of(effects, events.Release), "without a journal nothing is waited for"
    driver.step(events.JournalRecovered())
    assert not of(driver.step(events.StartRequested(CALLER, spec())), events.Reject), (
        "the refused epoch was not used up"
    )


def test_forgetting_needs_an_exit_and_keeps_the_fence() -> None:
    driver = Driver()
    card = driver.running()
    assert refusal(driver.step(events.ForgetRequested(CALLER, card.allocation, card.epoch))) == "not-exited"
    driver.end(card, events.ExitStatus(0, None))
    effects = driver.step(events.ForgetRequested(CALLER, card.allocation, card.epoch))
    assert of(effects, events.Discard) == [events.Discard(card.key)]
    assert driver.core.records() == []
    assert refusal(driver.step(events.StartRequested(CALLER, spec()))) == "stale-epoch"
    assert of(driver.step(events.ForgetRequested(CALLER, "default/none.0", 1)), events.Reply)


def test_attempt_forgotten_early_is_dropped_once_its_exit_is_durable() -> None:
    driver = Driver()
    card = driver.running()
    driver.durable = False
    driver.end(card, events.ExitStatus(0, None))
    assert not of(driver.step(events.ForgetRequested(CALLER, *card.key)), events.Discard)
    (*_, exited) = of(driver.effects, events.AppendJournal)
    assert of(driver.step(events.Journaled(exited.sequence)), events.Discard) == [events.Discard(card.key)]


def test_exited_records_are_bounded() -> None:
    driver = Driver()
    for epoch in range(1, EXITED_MAX + 4):
        driver.end(driver.running(epoch=epoch), events.ExitStatus(0, None))
    epochs = [record.epoch for record in driver.core.records()]
    assert epochs == list(range(4, EXITED_MAX + 4))


def test_shutdown_stops_everything_then_finishes_when_all_is_durable() -> None:
    driver = Driver()
    cards = [driver.running(allocation=f"default/w.{index}") for index in range(2)]
    driver.durable = False
    effects = driver.step(events.ShutdownRequested(CALLER, True))
    assert len(of(effects, events.Terminate)) == 2
    assert refusal(driver.step(events.StartRequested(CALLER, spec(epoch=9)))) == "shutting-down"
    for card in cards:
        driver.step(events.MainExited(card.key, events.ExitStatus(None, 15), 0))
        assert not of(driver.step(events.CgroupEmpty(card.key)), events.Finish)
    last = of(driver.effects, events.AppendJournal)[-1].sequence
    assert of(driver.step(events.Journaled(last)), events.Finish) == [events.Finish(True, (CALLER,))]


def test_shutdown_without_stopping_finishes_at_once() -> None:
    driver = Driver()
    driver.running()
    effects = driver.step(events.ShutdownRequested(CALLER, False))
    assert of(effects, events.Finish) == [events.Finish(False, (CALLER,))]
    assert not of(effects, events.Terminate)


def survivor(**more: Any) -> events.RecoveredAttempt:
    fields: dict[str, Any] = {"meta": spec().meta, "pid": 7, "unix_ms": 1, "status": None, "oom_kills": 0, **more}
    return events.RecoveredAttempt(**fields)


def test_recovered_running_attempt_is_adopted_and_its_epoch_fenced() -> None:
    driver = Driver(events.RecoveredState({}, (survivor(),)))
    [record] = driver.core.records()
    assert (record.state, record.adopted, record.pid) == ("running", True, 7)
    assert [effect.kind for effect in of(driver.effects, events.Announce)] == ["adopted"]
    [reply] = of(driver.step(events.StartRequested(CALLER, spec())), events.Reply)
    assert reply.fields["record"].pid == 7
    assert driver.core.floor("default/web.0") == 5


def test_recovered_attempt_without_status_is_lost_and_its_processes_killed() -> None:
    driver = Driver(events.RecoveredState({}, (survivor(status=events.ExitStatus(None, None, "unseen")),)))
    assert of(driver.effects, events.Kill)
    driver.step(events.CgroupEmpty(spec().meta.key))
    assert driver.core.records()[0].exit == Exit(
        code=None,
        signal=None,
        reason="lost",
        status_known=False,
        detail="unseen",
    )


def test_recovered_attempt_keeps_its_journaled_exit_and_releases_its_cgroup() -> None:
    driver = Driver(
        events.RecoveredState({}, (survivor(status=events.ExitStatus(3, None), reason="exited", recorded=True),))
    )
    assert driver.core.records()[0].exit.code == 3
    assert of(driver.effects, events.Release)
    assert not of(driver.effects, events.AppendJournal)


def test_unfinished_stop_is_resumed() -> None:
    driver = Driver(events.RecoveredState({}, (survivor(stop_reason="stopped"),)))
    assert of(driver.effects, events.Terminate)
    assert driver.core.next_deadline_ns() == 1000 * MS


def test_start_that_the_node_could_not_make_is_a_node_fault() -> None:
    driver = Driver()
    driver.step(events.StartRequested(CALLER, spec()))
    driver.step(events.StartFailed(spec().meta.key, "No space left on device", node_fault=True))
    [reply] = of(driver.step(events.CgroupEmpty(spec().meta.key)), events.Reply)
    assert reply.fields["record"].exit.reason == "node-fault"


@pytest.mark.parametrize(
    ("state", "status", "reason"),
    [
        (events.SENDING, events.ExitStatus(None, 9), "lost"),
        (events.RESUMING, events.ExitStatus(128, None), "lost"),
        (events.SENDING, events.ExitStatus(1, None), "exited"),
        (events.RESUMING, events.ExitStatus(0, None), "exited"),
    ],
)
def test_workload_that_a_migration_destroys_is_lost(state: str, status: events.ExitStatus, reason: str) -> None:
    driver, key = Driver(), spec().meta.key
    driver.running()
    driver.step(events.MigrationChanged(key, state))
    driver.step(events.MainExited(key, status, 0))
    [exited] = of(driver.step(events.CgroupEmpty(key)), events.Announce)
    assert exited.record.exit.reason == reason

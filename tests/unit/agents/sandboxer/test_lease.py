"""Lease enforcement in the sandboxer's state machine."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agents.sandboxer import events, fence
from agents.sandboxer.fence import Lease
from agents.sandboxer.messages import AttemptMeta
from tests.support.sandboxer_driver import CALLER, MS, Driver, of, refusal, spec

SIGNALLED = events.ExitStatus(None, 15)


def strict(**more: Any) -> Any:
    return spec(on_disconnect="stop", **more)


def renew(driver: Driver, until_ms: int, registration: int = 1) -> list[events.Effect]:
    return driver.step(events.RenewRequested(CALLER, until_ms * MS, registration))


def running(driver: Driver, **more: Any) -> AttemptMeta:
    """A `stop` workload that runs under registration 1."""
    card: AttemptMeta = strict(**more).meta
    driver.step(events.StartRequested(CALLER, strict(**more), 1))
    driver.step(events.Spawned(card.key, 100, 0))
    driver.step(events.Executed(card.key))
    return card


def test_stop_workload_without_a_lease_is_rejected_as_retryable() -> None:
    driver = Driver()
    effects = driver.step(events.StartRequested(CALLER, strict(), 1))
    [refused] = of(effects, events.Reject)
    assert (refused.code, refused.retryable) == ("no-lease", True)
    renew(driver, 1000)
    assert of(driver.step(events.StartRequested(CALLER, strict(), 1)), events.Spawn)


def test_a_keep_workload_starts_without_a_lease_and_outlives_one() -> None:
    driver = Driver()
    card = driver.running()
    renew(driver, 1000)
    effects = driver.step(events.Tick(), after_ms=5000)
    assert not of(effects, events.Terminate)
    assert not of(effects, events.Kill)
    assert card.key in driver.core.live()


def test_a_start_decided_under_an_older_registration_is_refused_however_late() -> None:
    driver = Driver()
    renew(driver, 10_000, registration=7)
    assert refusal(driver.step(events.StartRequested(CALLER, strict(), 6))) == "no-lease"
    assert of(driver.step(events.StartRequested(CALLER, strict(), 7)), events.Spawn)


def test_at_the_deadline_stop_workloads_get_sigterm_and_at_the_end_of_their_grace_sigkill() -> None:
    driver = Driver()
    renew(driver, 1000)
    card = running(driver, grace_ms=400)
    assert driver.core.next_deadline_ns() == 1000 * MS
    assert not of(driver.step(events.Tick(), after_ms=999), events.Terminate)
    effects = driver.step(events.Tick(), after_ms=1)
    assert of(effects, events.Terminate) == [events.Terminate(card.key)]
    [over] = of(effects, events.LeaseExpired)
    assert (over.deadline_ns, over.fenced) == (1000 * MS, 1)
    assert of(effects, events.Fenced)
    assert driver.core.next_deadline_ns() == 1400 * MS
    assert of(driver.step(events.Tick(), after_ms=400), events.Kill)
    ended = driver.end(card, SIGNALLED)
    assert (ended.reason, ended.signal, ended.status_known) == ("lease", 15, True)


def test_late_timer_still_kills_at_deadline_plus_grace() -> None:
    driver = Driver()
    renew(driver, 1000)
    card = running(driver, grace_ms=400)
    assert of(driver.step(events.Tick(), after_ms=1300), events.Terminate)
    assert driver.core.next_deadline_ns() == 1400 * MS
    late = Driver()
    renew(late, 1000)
    running(late, grace_ms=400)
    assert of(late.step(events.Tick(), after_ms=1500), events.Kill) == [events.Kill(card.key)]


def test_renewals_only_extend_the_deadline() -> None:
    driver = Driver()
    renew(driver, 1000)
    running(driver)
    assert of(renew(driver, 3000), events.SaveLease) == [events.SaveLease(Lease(3000 * MS, 1))]
    assert not of(renew(driver, 2000), events.SaveLease)
    assert not of(renew(driver, 9000, registration=0), events.SaveLease)
    assert not of(driver.step(events.Tick(), after_ms=2999), events.Terminate)
    assert of(driver.step(events.Tick(), after_ms=1), events.Terminate)


def test_late_renewal_does_not_save_expired_workloads() -> None:
    driver = Driver()
    renew(driver, 1000)
    card = running(driver)
    driver.now_ms = 1200  # the process was stopped meanwhile: the renewal is read before the timer
    effects = renew(driver, 5000, registration=2)
    assert of(effects, events.Terminate) == [events.Terminate(card.key)]
    assert driver.end(card, SIGNALLED).reason == "lease"
    assert of(driver.step(events.StartRequested(CALLER, strict(epoch=9), 2)), events.Spawn), "the next may run"


def test_expiry_cancels_a_start_that_waits_for_its_journal_and_the_epoch_stays_fenced() -> None:
    driver = Driver(durable=False)
    renew(driver, 1000)
    [intent] = of(driver.step(events.StartRequested(CALLER, strict(), 1)), events.AppendJournal)
    effects = driver.step(events.Tick(), after_ms=1000)
    [announced] = of(effects, events.Announce)
    assert announced.record.exit.reason == "lease"
    assert not of(driver.step(events.Journaled(intent.sequence)), events.Spawn)
    renew(driver, 5000)
    record = of(driver.step(events.StartRequested(CALLER, strict(), 1)), events.Reply)[0].fields["record"]
    assert record.state == "exited"


def test_intent_durable_after_the_deadline_spawns_nothing() -> None:
    driver = Driver(durable=False)
    renew(driver, 1000)
    [intent] = of(driver.step(events.StartRequested(CALLER, strict(), 1)), events.AppendJournal)
    assert not of(driver.step(events.Journaled(intent.sequence), after_ms=1000), events.Spawn)


def test_start_fenced_just_before_exec_exits_with_reason_lease() -> None:
    driver = Driver()
    renew(driver, 1000)
    card: AttemptMeta = strict().meta
    driver.step(events.StartRequested(CALLER, strict(), 1))
    driver.step(events.StartFenced(card.key), after_ms=1000)
    effects = driver.step(events.CgroupEmpty(card.key))
    [announced] = [effect for effect in of(effects, events.Announce) if effect.kind == "exited"]
    assert announced.record.exit.reason == "lease"


def test_stop_before_expiry_keeps_its_reason_but_is_killed_by_the_lease_deadline() -> None:
    driver = Driver()
    renew(driver, 1000)
    card = running(driver, grace_ms=200)
    driver.step(events.StopRequested(CALLER, card.allocation, card.epoch, 60_000))
    driver.step(events.Tick(), after_ms=1000)
    assert driver.core.next_deadline_ns() == 1200 * MS
    assert driver.end(card, SIGNALLED).reason == "stopped"


def test_expired_lease_needs_no_more_ticks() -> None:
    driver = Driver()
    renew(driver, 1000)
    driver.step(events.Tick(), after_ms=1000)
    assert driver.core.next_deadline_ns() is None


@pytest.mark.parametrize(("kept_ms", "state"), [(500, "stopping"), (2000, "running")])
def test_new_sandboxer_enforces_the_saved_deadline(kept_ms: int, state: str) -> None:
    survivor = events.RecoveredAttempt(strict().meta, 100, 0, None, 0)
    driver = Driver(events.RecoveredState({}, (survivor,), Lease(kept_ms * MS, 1)))
    assert driver.core.records()[0].state == "running"
    driver.step(events.Tick(), after_ms=1000)
    assert driver.core.records()[0].state == state


def test_a_new_sandboxer_that_finds_no_lease_ends_stop_workloads_at_once() -> None:
    survivor = events.RecoveredAttempt(strict().meta, 100, 0, None, 0)
    driver = Driver(events.RecoveredState({}, (survivor,)))
    assert driver.core.records()[0].state == "stopping"
    assert of(driver.effects, events.Terminate) == [events.Terminate(survivor.meta.key)]


@given(st.lists(st.tuples(st.integers(0, 5000), st.integers(0, 5)), max_size=20))
def test_lease_deadline_and_registration_never_decrease(renewals: list[tuple[int, int]]) -> None:
    lease = Lease()
    for deadline, registration in renewals:
        renewed = lease.renewed(deadline, registration)
        assert renewed.deadline_ns >= lease.deadline_ns
        assert renewed.registration >= lease.registration
        lease = renewed


def test_a_lease_is_read_back_only_on_the_boot_it_was_written_on() -> None:
    data = fence.encode(Lease(5, 6), "boot")
    assert fence.decode(data, "boot") == Lease(5, 6)
    assert fence.decode(data, "other") == Lease()
    for broken in (None, b"", b"{", b"[]", b'{"boot": "boot"}'):
        assert fence.decode(broken, "boot") == Lease()

"""Queues that behave like real brokers: slow deliveries, prefetching consumers, and only one existing queue."""

from __future__ import annotations

import itertools

import pytest

from chaos.system.generators.queues import QueueGenerator
from chaos.verdict.stalls import now_s
from tests.support.fakes.system import (
    ACKED,
    IDS,
    KILL,
    REFUSED,
    Broker,
    claim_of,
    once,
)


class SlowBroker(Broker):
    """A message becomes visible some time after its enqueue."""

    def __init__(self, delay_s, route):
        super().__init__(route=route)
        self.delay_s = delay_s

    def perform(self, operation, env):
        done = super().perform(operation, env)
        if operation == "append":
            self.queues[self.route(operation, env["KEY"])][env["VALUE"]] = now_s() + self.delay_s
        return done


class Assigning(Broker):
    """Only one member gets each message: `owner(key, message)` returns its index."""

    def __init__(self, owner):
        super().__init__(hook=lambda member, _: setattr(self, "caller", IDS.index(member)))
        self.owner = owner

    def perform(self, operation, env):
        if operation == "ready":
            return super().perform(operation, env)
        member = self.owner(env["KEY"], int(env["VALUE"])) if operation == "append" else self.caller
        return super().perform(operation, env | {"KEY": (env["KEY"], member)})


def degraded(cluster, function, members, works_every):
    turns = itertools.count()

    def hook(member, operation):
        is_affected = cluster.is_healed and operation == function and member in members
        return REFUSED if is_affected and next(turns) % works_every else None

    cluster.hook = hook
    return cluster


@pytest.mark.slow
def test_consumer_whose_acks_mostly_fail_has_not_recovered(run):
    recovered = claim_of(run(degraded(Broker(), "ack", IDS[1:], 10), ACKED, KILL), "recovered")
    assert recovered.status == "violated"
    assert "ack succeeded" in recovered.summary


@pytest.mark.parametrize(
    "owner",
    [lambda key, message: message % 2, lambda key, message: int(key == "k3"), lambda key, message: 0],
    ids=["prefetch", "partitions", "single-active"],
)
@pytest.mark.slow_except("prefetch")
def test_broker_that_assigns_messages_to_consumers_passes(run, owner):
    result = run(Assigning(owner), ACKED, KILL)
    assert result.verdict == "pass", result.reasons


def test_consumer_that_subscribes_only_to_k0_is_not_accused(run):
    cluster = SlowBroker(0.1, lambda operation, key: key if operation == "append" else "k0")
    result = run(cluster, ACKED, KILL)
    assert result.verdict == "pass", result.reasons


@pytest.mark.slow
def test_keys_that_do_not_exist_do_not_lower_the_required_success_rate(run):
    cluster = Broker(route=lambda operation, key: key if key == "k0" else None)
    assert "recovered" in run(degraded(cluster, "pop", IDS, 3), ACKED, KILL).failed


def routed_by_member(route):
    cluster = Broker(route=lambda operation, key: route(cluster.caller, operation, key))
    cluster.hook = lambda member, _: setattr(cluster, "caller", IDS.index(member))
    return cluster


@pytest.mark.parametrize("fault_at", ["1ms", "100ms"])
@pytest.mark.slow_except("1ms")
def test_consumer_that_loses_one_key_has_not_recovered(run, fault_at):
    cluster = routed_by_member(lambda *call: "void" if cluster.is_healed and call == (1, "pop", "k2") else call[2])
    result = run(cluster, ACKED, KILL.replace("100ms", fault_at))
    assert result.failed == ("recovered",)
    assert "k2" in claim_of(result, "recovered").summary


def test_rebalancing_may_move_a_key_to_another_consumer(run):
    def route(member, operation, key):
        owner = (int(key[1]) + cluster.is_healed) % 2 if now_s() > 0.5 else 0
        return "void" if operation == "pop" and member != owner else key

    cluster = routed_by_member(route)
    result = run(cluster, ACKED, KILL.replace("100ms", "800ms"), duration="1s")
    assert result.verdict == "pass", result.reasons


def test_ack_that_fails_during_the_drain_extends_the_wait(run, monkeypatch):
    finish, cluster = QueueGenerator.finish, Broker()

    async def finish_with_failing_ack(queue, wait):
        await queue.produce("k0", wait)
        cluster.hook = once("ack", REFUSED, after=0)
        return await finish(queue, wait)

    monkeypatch.setattr(QueueGenerator, "finish", finish_with_failing_ack)
    result = run(cluster, ACKED)
    assert result.verdict == "pass", result.reasons

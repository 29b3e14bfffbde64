"""The timing of the interrupt-transfer fault."""

from __future__ import annotations

import asyncio

from chaos.faults.base import Fault
from chaos.sim.membership import TRANSFER_WAIT_S, Injector
from tests.support.virtual_loop import run_virtually


class Stage:
    """Three replicas of which n2 leads, until somebody stands against it."""

    replicas = ("n1", "n2", "n3")
    agents = ("a1",)

    def __init__(self, stands_s):
        self._stands_s = stands_s
        self.cuts = []

    def leader(self):
        return "n2"

    def is_contested(self):
        return asyncio.get_running_loop().time() >= self._stands_s

    def impair(self, name, pairs, impairment):
        self.cuts.append((asyncio.get_running_loop().time(), {source for source, _ in pairs}))

    def heal(self, name):
        self.cuts.append((asyncio.get_running_loop().time(), set()))


class Trace:
    def emit(self, event, **fields):
        return 0


def cuts_of(stands_s):
    """Run a 2 s interrupt-transfer fault at 1 s, with a campaign at `stands_s`. Return the (time, cut links) log."""
    stage = Stage(stands_s)
    run_virtually(Injector(stage, Trace(), None).run([Fault("interrupt-transfer", 1_000, 2_000, ("leader",))]))
    return [(round(at_s, 2), links) for at_s, links in stage.cuts]


def test_leader_is_isolated_when_its_successor_campaigns_and_later_healed():
    assert cuts_of(1.05) == [(1.05, {"n1", "n2", "n3", "a1"}), (3.0, set())]


def test_leader_is_isolated_even_if_no_replica_campaigns():
    assert cuts_of(9.0)[0][0] == 1 + TRANSFER_WAIT_S

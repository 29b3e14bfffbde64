"""The engine on a backend that records what it is told: overlap, timing, parts, and a new kind of fault."""

from __future__ import annotations

import asyncio
from itertools import permutations
from random import Random

import pytest

from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.protocols import Backend
from chaos.errors import ChaosError
from chaos.faults.base import Fault
from chaos.faults.consensus import TRANSFER_WAIT_S
from chaos.faults.engine import Engine
from chaos.faults.registry import FAULTS
from chaos.faults.selectors import Roles
from chaos.faults.steps import ScheduledFault, Step
from chaos.simulation.fuzz.faults import scope_of
from chaos.simulation.profile import draw_profile
from cluster.faults.effects import NodeAction, NodeEffect
from tests.support.traces.emits import validate
from tests.support.virtual_loop import run_virtually

REPLICAS = ("n1", "n2", "n3")


class Recorder:
    """Three replicas, of which n1 leads. Another campaigns at `campaign_s`."""

    stream = Random

    def __init__(self, *, campaign_s=99.0, lookup_s=0.0, start_s=0.0, impair_s=0.0):
        self._campaign_s, self._lookup_s, self._start_s = campaign_s, lookup_s, start_s
        self._impair_s = impair_s
        self.log, self.events, self.said = [], [], []
        self.fails_to_start = False
        backend = Backend("sim", None, self, self, self, simulator=self, events=self)
        self.engine = Engine(backend, self, Random(1), "r")

    def run(self, *steps):
        schedule = [ScheduledFault.of(f"f{number}", step) for number, step in enumerate(steps)]
        run_virtually(self.engine.run(schedule, self.said.append))
        return self.log

    def _record(self, what):
        self.log.append((round(asyncio.get_running_loop().time(), 2), what))

    async def known_roles(self, refresh_leader):
        await asyncio.sleep(self._lookup_s)
        return Roles("n1", REPLICAS, ())

    async def set_effect(self, name, effect):
        if self.fails_to_start and not effect.is_down:
            raise ChaosError(f"{name} did not start")
        self._record(effect)
        if effect == NodeEffect():
            await asyncio.sleep(self._start_s)

    def act(self, name, action):
        self._record(action)
        return not action.flip_bit

    async def matrix(self):
        return LinkMatrix(permutations(REPLICAS, 2))

    async def impair(self, fault, pairs, effect):
        await asyncio.sleep(self._impair_s)
        self._record("impair")

    async def heal(self, fault):
        self._record("heal")
        return ()

    async def transfer(self, leader):
        await asyncio.sleep(3)

    def is_contested(self):
        return asyncio.get_running_loop().time() >= self._campaign_s

    def emit(self, event, /, **fields):
        validate(event, fields)
        self.events.append(fields)


def on_leader(fault, t, for_, **values):
    return Step(t, fault=fault, for_=for_, target="leader", **values)


def test_short_fault_inside_a_long_one_leaves_the_long_one_in_place():
    steps = on_leader("slow-disk", "1s", "9s", latency="50ms"), on_leader("slow-disk", "2s", "1s", latency="60ms")
    log = Recorder().run(*steps)
    assert [(at_s, effect.sync_latency_ms) for at_s, effect in log] == [(1, 50), (2, 110), (3, 50), (10, 0)]


def test_action_follows_its_effect_and_is_not_repeated_when_the_effect_is_recomputed():
    assert Recorder().run(on_leader("wipe", "1s", "2s"), on_leader("pause", "2s", "2s")) == [
        (1, NodeEffect(powered_off=True)),
        (1, NodeAction(wipe=True)),
        (2, NodeEffect(powered_off=True, paused=True)),
        (3, NodeEffect(paused=True)),
        (4, NodeEffect()),
    ]


def test_kill_is_not_reported_as_healed_if_the_process_does_not_start():
    recorder = Recorder()
    recorder.fails_to_start = True
    with pytest.raises(ChaosError, match="could not be healed: n1 did not start"):
        recorder.run(on_leader("kill", "1s", "1s"))
    assert (recorder.said, len(recorder.events)) == (["1 s: kill n1"], 1)


def test_progress_tells_when_a_late_fault_really_began_and_ended():
    recorder = Recorder(lookup_s=0.5)
    log = recorder.run(on_leader("pause", "0s", "100ms"))
    assert [float(line.partition(" s: ")[0]) for line in recorder.said] == [0.5, log[1][0]]


def test_fault_that_begins_late_keeps_its_duration_and_its_overlap():
    log = Recorder(lookup_s=3).run(on_leader("isolate", "0s", "2s"), on_leader("pause", "1s", "2s"))
    assert log == [(3, "impair"), (7, NodeEffect(paused=True)), (8, "heal"), (9, NodeEffect())]


def test_fault_that_is_slow_to_take_effect_keeps_its_duration_and_its_overlap():
    log = Recorder(impair_s=3).run(on_leader("isolate", "0s", "2s"), on_leader("pause", "1s", "2s"))
    assert log == [(3, "impair"), (4, NodeEffect(paused=True)), (5, "heal"), (6, NodeEffect())]


def test_triggered_fault_that_is_slow_to_take_effect_keeps_its_duration(monkeypatch):
    monkeypatch.setattr("chaos.faults.engine.wait_for_trigger", lambda *_: asyncio.sleep(1, "replica:n1"))
    assert Recorder(impair_s=3).run(on_leader("isolate", "0s", "2s", on="election")) == [(4, "impair"), (6, "heal")]


def test_injection_that_takes_little_of_a_fault_does_not_postpone_the_schedule():
    assert Recorder(impair_s=0.2).run(on_leader("isolate", "0s", "5s")) == [(0.2, "impair"), (5, "heal")]


@pytest.mark.parametrize("t", ["2s", "3s"])
def test_fault_on_a_node_that_is_still_starting_begins_after_that_heal_and_keeps_its_duration(t):
    recorder = Recorder(start_s=4)
    log = recorder.run(on_leader("kill", "1s", "1s"), on_leader("pause", t, "1s"))
    assert log[2:] == [(6, NodeEffect(paused=True)), (7, NodeEffect())]
    assert [event["kind"] for event in recorder.events] == ["kill", "kill", "pause", "pause"]


def test_slow_start_does_not_delay_a_fault_on_links():
    log = Recorder(start_s=4).run(on_leader("kill", "1s", "1s"), on_leader("isolate", "3s", "1s"))
    assert log[2:] == [(3, "impair"), (4, "heal")]


def test_action_that_found_nothing_to_damage_is_unproven():
    recorder = Recorder()
    recorder.run(on_leader("bit-rot", "1s", "1s"))
    assert recorder.engine.unproven == ["bit-rot n1 found too little data to damage on n1"]
    assert recorder.events[-1]["undamaged"]


@pytest.mark.parametrize(
    ("fault", "values"), [("delay", {"latency": "400us"}), ("loss", {"loss": "0%"}), ("slow-disk", {"latency": "0s"})]
)
def test_fault_with_zero_values_is_a_baseline_and_says_so(fault, values):
    recorder = Recorder()
    recorder.run(on_leader(fault, "1s", "1s", **values))
    assert recorder.engine.unproven == []
    assert "has no effect" in recorder.engine.notes[0]


@pytest.mark.parametrize(("campaign_s", "isolated_s"), [(1.05, 1.05), (9, 1 + TRANSFER_WAIT_S)])
def test_part_begins_at_its_moment_and_ends_with_its_fault(campaign_s, isolated_s):
    recorder = Recorder(campaign_s=campaign_s)
    log = recorder.run(Step("1s", fault="interrupt-transfer", for_="2s"))
    assert [entry for entry in log if isinstance(entry[1], str)] == [(isolated_s, "impair"), (3, "heal")]
    fault, _ = recorder.events
    assert (fault["link_effect"], len(fault["links"]), fault["part_of"]) == ({"cut": True}, 4, "r-f0")


class WornDisk(Fault, frozen=True):
    """Fill a replica's disk, and make it slow."""

    name = "worn-disk"
    group = "disk"
    acts_on = "replica"
    values = {"latency": ("200ms",)}  # noqa: RUF012
    latency_ms: int

    def effect(self):
        return NodeEffect(disk_full=True, sync_latency_ms=self.latency_ms)


def test_new_fault_needs_only_its_class_and_its_registration(monkeypatch):
    monkeypatch.setitem(FAULTS, WornDisk.name, WornDisk(200))
    step = scope_of(draw_profile(3)).draw_step(Random(1), WornDisk.name)
    assert step.backends == ("sim", "proxy", "netns")
    effects = [effect for _, effect in Recorder().run(step)]
    assert effects == [NodeEffect(disk_full=True, sync_latency_ms=200), NodeEffect()]

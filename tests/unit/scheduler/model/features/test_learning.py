"""Model files, the rules of shadow mode, and forecasts by an LSTM."""

from __future__ import annotations

import math
import pickle

import msgspec
import numpy as np
import pytest

from scheduler.explain.placement import explain
from scheduler.features.learning.table import PolicyTable
from scheduler.fsm import FSM
from scheduler.model.commands import RecordDecision, SetLearnedPolicy, SetProfile
from scheduler.model.features.learning import (
    MODEL_BYTES_MAX,
    POLICY_FORMAT,
    LearnedPolicy,
    PolicyDecision,
    decode_model,
)
from scheduler.usage.forecast import History
from scheduler.usage.lstm import forecast_with, windows
from tests.support.models import always, seasonal_lstm
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

GOOD = msgspec.json.encode(always("binpack"))
NETWORK = b'{"interval_seconds":1,"alpha":1,"beta":1,"function":{"kind":"network","layers":[%b]}}'
LOAD = [100 + 50 * math.sin(step * math.pi / 10) for step in range(202)]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (pickle.dumps({}), "line 1, column 1"),
        (b"{\n  oops", "line 2, column 3"),
        (GOOD[:-9], "at line 1, column"),
        (b" " * MODEL_BYTES_MAX + GOOD, "at most 256 KiB"),
        (GOOD.replace(b"[[1.0", b"[[1e300"), "at $.function.values[0][0]"),
        (GOOD.replace(b'"load"', b'"moon"'), "at $.function.bins[0].feature"),
        (GOOD.replace(b"[0.5]", b"[0.5,0.6]"), "values has 2 entries instead of 3, at $.function"),
        (GOOD.replace(b"[0.5]", b"[0.5,0.5]"), "must increase, at $.function.bins[0]"),
        (
            NETWORK % b'{"weights":[[1],[1,2]],"bias":[0,0]}',
            "weights[1] has 2 entries instead of 1, at $.function.layers[0]",
        ),
        (NETWORK % b'{"weights":[[1]],"bias":[0]}', "layers[0].weights[0] has 1 entries instead of 9"),
    ],
    ids=range(10),
)
def test_malformed_model_is_rejected_with_its_location(data: bytes, message: str) -> None:
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        decode_model(data, POLICY_FORMAT)
    assert message in str(caught.value)


def test_only_an_active_policy_that_has_run_in_shadow_mode_selects_a_profile() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    table, policy = world.state.store.profiles, LearnedPolicy(model=always("binpack"))
    decision = PolicyDecision(1, "active", "binpack", "it is idle", "")
    assert world.apply(SetLearnedPolicy("active", None)).code == "no-learned-policy"
    assert world.apply(SetLearnedPolicy("active", policy)).code == "shadow-first"
    shadow = world.apply(SetLearnedPolicy("shadow", policy)).index
    assert world.apply(SetLearnedPolicy("active", None)).code == "shadow-first"
    world.apply(RecordDecision(shadow, decision))
    assert world.state.command_time_ms == decision.time_ms  # the time of its event
    active = world.apply(SetLearnedPolicy("active", None)).index
    world.apply(RecordDecision(shadow, decision))  # it arrives late
    assert table.selected == {}

    world.apply(RecordDecision(active, decision))
    assert table.selected == {"": "binpack"}
    assert "it is idle" in explain(world.state, "default/web", 1).profile_reason
    restored = FSM()
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    assert restored.store.feature(PolicyTable).deployed == world.state.store.feature(PolicyTable).deployed
    assert restored.store.profiles.reason == table.reason
    world.apply(SetProfile("", "spread", 1))
    assert explain(world.state, "default/web", 1).profile_reason == ""
    world.apply(SetLearnedPolicy("off", None))
    world.apply(RecordDecision(active, decision))
    assert (table.selected, world.state.store.feature(PolicyTable).deployed) == ({"": "spread"}, None)


def test_lstm_forecasts_each_step_ahead_despite_a_gap() -> None:
    history = History(1000, 0, (*LOAD[:50], None, *LOAD[51:200]))
    found = forecast_with(msgspec.json.encode(seasonal_lstm(1, 20)), "m", history, 2)
    assert found.usable
    assert found.values == pytest.approx(LOAD[200:], rel=0.001)


@pytest.mark.parametrize(
    ("model", "problem"),
    [
        (None, "does not exist"),
        (always("binpack"), "unknown field"),
        (seasonal_lstm(2, 20), "stepSeconds = 2"),
        (seasonal_lstm(1, 20, horizon=1), "2 are needed"),
        (seasonal_lstm(1, 10), "error of"),
    ],
)
def test_unsuitable_lstm_gives_no_usable_forecast(model: object, problem: str) -> None:
    history = History(1000, 0, tuple(LOAD))
    assert problem in forecast_with(model and msgspec.json.encode(model), "m", history, 2, max_error=0.1).problem


def test_lstm_inputs_do_not_depend_on_the_future() -> None:
    logs = np.random.default_rng(0).normal(size=60)
    assert np.array_equal(windows(logs, (3, 7), 3, 4)[:40], windows(logs[:40], (3, 7), 3, 4))

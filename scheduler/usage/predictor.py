"""Collect a job's load into a history, and look up the forecast load that the recommender should prepare for."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, Literal
from zlib import crc32

import msgspec

from scheduler.model.features.autoscaling import ForecastStatus, Predictive
from scheduler.usage.forecast import MAX_FORECAST_STEPS, MAX_HISTORY_STEPS, Forecast, History, forecast
from scheduler.usage.lstm import forecast_with

SHOWN_STEPS: Final = 576


class Predictor:
    """One job's load history and latest forecast. Times are Unix milliseconds.

    Call `observe` with every complete reading. Whenever `due` returns a function, run it, preferably in a thread, and
    store its result in `forecast`.
    """

    def __init__(self, policy: Predictive) -> None:
        self.policy = policy
        self.history = History(policy.step_seconds * 1000)
        self.digest = 0
        """A checksum of `history`, by which replicas compare their copies."""
        self.forecast: Forecast | None = None
        self.model: bytes | None = None
        """The file that `policy.model` names, if it exists."""
        self._step, self._sum, self._count = -1, 0.0, 0
        self._fitted: tuple[int, int, Predictive, bytes | None] | None = None

    def observe(self, now_ms: int, load: float | None) -> None:
        """Add a reading, or None for an incomplete one. When a step has ended, its mean enters the history."""
        step_ms = self.history.step_ms
        if now_ms // step_ms != self._step:
            if self._count:
                self.merge(History(step_ms, self._step * step_ms, (self._sum / self._count,)), now_ms)
            self._step, self._sum, self._count = now_ms // step_ms, 0.0, 0
        if load is not None:
            self._sum, self._count = self._sum + load, self._count + 1

    def merge(self, other: History, now_ms: int) -> None:
        """Add another history with the same step. The higher value of a step wins, so the order does not matter.

        Future steps, which come from a wrong clock, are dropped.
        """
        step_ms, loads = self.history.step_ms, dict[int, float]()
        for history in (self.history, other):
            first = history.start_ms // step_ms
            for step, load in enumerate(history.values[: max(0, now_ms // step_ms + 1 - first)], first):
                if load is not None and load > loads.get(step, -1.0):
                    loads[step] = load
        last = max(loads, default=-1)
        first = min((step for step in loads if step > last - MAX_HISTORY_STEPS), default=0)
        self.history = History(step_ms, first * step_ms, tuple(map(loads.get, range(first, last + 1))))
        self.digest = crc32(msgspec.msgpack.encode(self.history)) if loads else 0

    def due(self, now_ms: int) -> Callable[[], Forecast] | None:
        """Return a function that fits a new forecast, once per step and change of the history."""
        history, policy = self.history, self.policy
        inputs = now_ms // history.step_ms, self.digest, policy, self.model
        if inputs == self._fitted or not history.values:
            return None
        self._fitted = inputs
        until_ms = (inputs[0] + 1) * history.step_ms + policy.lead_seconds * 1000
        steps = min(max(1, -((history.end_ms - until_ms) // history.step_ms)), MAX_FORECAST_STEPS)
        if source := policy.model:
            return partial(forecast_with, self.model, f"{source.name}/{source.key}", history, steps, policy.max_error)
        seasons_ms = [season_s * 1000 for season_s in policy.season_seconds]
        return partial(forecast, history, steps, seasons_ms=seasons_ms, max_error=policy.max_error)

    def expected(self, now_ms: int) -> float | None:
        """Return the highest forecast load from now until the lead time, or None without a usable forecast."""
        found = self.forecast
        if found is None or not found.usable:
            return None
        times = range(now_ms - now_ms % found.step_ms, now_ms + self.policy.lead_seconds * 1000 + 1, found.step_ms)
        return max((load for time_ms in times if (load := found.at(time_ms)) is not None), default=None)

    def status(self) -> ForecastStatus:
        """Describe the forecast, with the latest `SHOWN_STEPS` steps of the history."""
        history, step_ms = self.history, self.history.step_ms
        forecast = self.forecast or Forecast(0, step_ms, problem="there is no history yet")
        state: Literal["learning", "active", "poor"] = "active"
        if not forecast.usable:
            state = "learning" if forecast.error is None else "poor"
        past = tuple(zip(range(history.start_ms, history.end_ms, step_ms), history.values, strict=True))
        upcoming = tuple((forecast.start_ms + ahead * step_ms, load) for ahead, load in enumerate(forecast.values))
        return ForecastStatus(
            state,
            forecast.error,
            self.policy.max_error,
            step_ms // 1000,
            past[-SHOWN_STEPS:],
            upcoming,
            forecast.problem,
        )

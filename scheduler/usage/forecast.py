"""Forecast a periodic load from its own history.

Example:
    history = History(step_ms=300_000, start_ms=start_ms, values=requests_per_s)  # the mean of each step
    result = forecast(history, steps=2)
    if result.usable:
        expected = max(result.values)

The model is a linear regression on logarithms, in the manner of a seasonal autoregression (Hyndman and Athanasopoulos,
*Forecasting: Principles and Practice*, chapter 9). It predicts the change from the latest value. Its inputs are the
latest changes, and the changes at the same point of earlier seasons. Seasons are combined by their median, so that a
holiday or an outage does not repeat in the forecast. The history is the only state: every call fits the model again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import msgspec
import numpy as np
from numpy.typing import NDArray

HOUR_MS = 3_600_000
SEASONS_MS = (HOUR_MS, 24 * HOUR_MS, 7 * 24 * HOUR_MS)
MAX_HISTORY_STEPS = 4096
MAX_FORECAST_STEPS = 64
MAX_ERROR = 0.3
"""A forecast with a larger `Forecast.error` is not usable."""

_CYCLES = 8  # earlier seasons in a median
_LAGS = 3  # latest changes that the model sees
_RIDGE = 0.01  # penalty on the coefficients, relative to the mean square of the inputs
_FLOOR = 0.05  # loads below this share of the mean count as idle
_MIN_TESTED = 8  # forecasts needed to measure the error

_Series = NDArray[np.float64]
Predict = Callable[[int, int], _Series]
"""Takes the steps ahead and the number of values that may be fitted. Returns the logarithm forecast at each time."""


class History(msgspec.Struct, frozen=True):
    """The latest `MAX_HISTORY_STEPS` values of a load, one per step.

    Attributes:
        step_ms: Length of a step. Steps begin at multiples of it.
        start_ms: Beginning of the step of ``values[0]``.
        values: Oldest first, in any unit. None marks a step without a measurement. The last value is never None.
    """

    step_ms: int
    start_ms: int = 0
    values: tuple[float | None, ...] = ()

    @property
    def end_ms(self) -> int:
        """End of the latest recorded step."""
        return self.start_ms + len(self.values) * self.step_ms


class Forecast(msgspec.Struct, frozen=True):
    """The expected load in the steps that follow a history.

    Attributes:
        start_ms: Beginning of the step of ``values[0]``, which is the history's `end_ms`.
        step_ms: Length of a step.
        values: One per step, in the history's unit. Empty if the history is too short.
        error: 95th percentile of ``|forecast - actual| / actual`` for forecasts as far ahead as the last of `values`.
            It is measured on the end of the history, with a model fitted only to earlier values. 0.1 means 10 %.
            None if the history is too short.
        problem: Why the forecast should not be used, or empty.
    """

    start_ms: int
    step_ms: int
    values: tuple[float, ...] = ()
    error: float | None = None
    problem: str = ""

    @property
    def usable(self) -> bool:
        """Whether the forecast is good enough to scale by."""
        return not self.problem

    def at(self, time_ms: int) -> float | None:
        """Return the expected load in the step that contains `time_ms`, or None if the forecast does not cover it."""
        index = (time_ms - self.start_ms) // self.step_ms
        return self.values[index] if 0 <= index < len(self.values) else None


def forecast(
    history: History,
    steps: int = 1,
    *,
    seasons_ms: Sequence[int] = SEASONS_MS,
    max_error: float = MAX_ERROR,
    trained: Callable[[_Series, int], Predict] | None = None,
) -> Forecast:
    """Forecast the `steps` steps after `history`. A full history takes tens of milliseconds: use a thread.

    Args:
        history: The load so far.
        steps: From 1 to `MAX_FORECAST_STEPS`.
        seasons_ms: Periods with which the load may repeat. A period counts if it is a multiple of the step, at least
            two steps long, and the history covers it twice.
        max_error: The largest `Forecast.error` of a usable forecast.
        trained: Replaces the regression. It gets the logarithms, and the first time at which a forecast is needed.

    Raises:
        ValueError: `steps` is out of range.
    """
    if not 1 <= steps <= MAX_FORECAST_STEPS:
        raise ValueError(f"steps must be from 1 to {MAX_FORECAST_STEPS}, not {steps}")
    load = np.array(history.values, dtype=np.float64)  # None becomes NaN
    periods = [ms // history.step_ms for ms in seasons_ms if ms % history.step_ms == 0]
    periods = [period for period in periods if 2 <= period <= len(load) // 2]
    if not periods:
        return Forecast(history.end_ms, history.step_ms, problem="the history is shorter than two seasons")

    floor = floor_of(load)
    logs = np.log(load + floor)
    # Test on one whole season if possible, so that the error does not depend on the time of day.
    split = len(load) - min(max(*periods, 4 * _MIN_TESTED), len(load) // 4)
    predict = trained(logs, max(0, split - steps)) if trained else _Model(logs, periods).predict
    ceiling = np.nanmax(logs) + math.log(2)  # at most twice the highest load

    def expected(ahead: int, fit_before: int) -> _Series:
        result: _Series = np.exp(np.minimum(predict(ahead, fit_before), ceiling)) - floor
        return result

    actual = load[split:]
    tested = expected(steps, split)[split - steps : -steps] if split > steps else actual[:0]
    errors = np.abs(tested - actual) / np.maximum(actual, floor) if len(tested) else tested
    errors = errors[np.isfinite(errors)]
    if len(errors) < _MIN_TESTED:
        return Forecast(history.end_ms, history.step_ms, problem="the history has too few values to test a forecast")

    error = float(np.quantile(errors, 0.95))
    values = tuple(max(0.0, float(expected(ahead, len(load))[-1])) for ahead in range(1, steps + 1))
    problem = f"the forecast error of {error:.0%} is above {max_error:.0%}" if error > max_error else ""
    return Forecast(history.end_ms, history.step_ms, values, error, problem)


def floor_of(load: _Series) -> float:
    """Return the offset that is added to a load before its logarithm is taken."""
    return _FLOOR * float(np.nanmean(load)) or 1.0


class _Model:
    """The regression. An input at time t depends only on values up to t."""

    def __init__(self, logs: _Series, periods: Sequence[int]) -> None:
        self._logs = logs
        self._first_row = max(periods)  # earlier rows have no previous season
        changes = logs - _shift(logs, 1)
        inputs = [_shift(changes, lag) for lag in range(_LAGS)]
        self._usual_changes: list[tuple[int, _Series]] = []
        padded = np.concatenate([changes, np.full(MAX_FORECAST_STEPS, np.nan)])
        for period in periods:
            usual = np.nan_to_num(seasonal_median(padded, period))
            self._usual_changes.append((period, np.cumsum(usual)))
            comparable = np.where(np.isnan(changes), np.nan, usual[: len(logs)])
            inputs += [_shift(comparable, lag) for lag in range(_LAGS)]
            inputs.append(logs - seasonal_median(logs, period))
        self._inputs = np.nan_to_num(np.array(inputs))

    def predict(self, ahead: int, fit_before: int) -> _Series:
        """Return, for every t, the forecast for ``t + ahead``. Only values before `fit_before` set the coefficients."""
        size = len(self._logs)
        # Further ahead than one period, the previous season is still in the future.
        usual = [total[ahead : size + ahead] - total[:size] for period, total in self._usual_changes if ahead <= period]
        inputs = np.vstack([self._inputs, *usual])
        target = self._logs[ahead:fit_before] - self._logs[: max(0, fit_before - ahead)]
        rows = np.flatnonzero(np.isfinite(target))
        rows = rows[rows >= self._first_row]
        known = np.ascontiguousarray(inputs[:, rows])
        # `@` would start BLAS threads, which spin: it took ten times as long on a busy machine.
        gram, moments = np.einsum("it,jt->ij", known, known), np.einsum("it,t->i", known, target[rows])
        penalty = _RIDGE * np.trace(gram) / max(1, len(rows)) + 1e-9
        coefficients = np.linalg.solve(gram + penalty * np.eye(len(gram)), moments)
        result: _Series = self._logs + np.einsum("i,it->t", coefficients, inputs)
        return result


def _shift(series: _Series, steps: int) -> _Series:
    """Delay a series, filling its beginning with NaN."""
    return np.concatenate([np.full(steps, np.nan), series])[: len(series)]


def seasonal_median(series: _Series, period: int) -> _Series:
    """Return the median of the values 1 to `_CYCLES` periods earlier, ignoring NaN. It is NaN if all of them are."""
    earlier = np.sort(np.column_stack([_shift(series, period * cycle) for cycle in range(1, _CYCLES + 1)]))
    count = np.isfinite(earlier).sum(axis=1)  # NaN sorts last
    rows = np.arange(len(series))
    result: _Series = (earlier[rows, (count - 1) // 2] + earlier[rows, count // 2]) / 2
    return result

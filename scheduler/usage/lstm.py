"""Forecast with a trained LSTM (Hochreiter and Schmidhuber, 1997), using only NumPy.

The network reads what the regression in `forecast` reads, for each step of a window, and returns the change of the
load's logarithm for each step ahead. `skerry.replay.training.lstm` trains it on the same `windows`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from scheduler.model.features.learning import LSTM_FORMAT, LstmModel, decode_model
from scheduler.usage.forecast import MAX_ERROR, Forecast, History, Predict, forecast, seasonal_median

Floats = NDArray[np.float64]


def windows(logs: Floats, periods: Sequence[int], horizon: int, window: int) -> Floats:
    """Return the inputs for a forecast at each time t, with shape (times, window, inputs). They use no later value.

    The inputs are the latest change, and for each period the distance from the usual level, the usual change now, and
    the usual change for each step ahead. Unknown values are 0. `horizon` must not exceed a period.
    """
    size, changes = len(logs), np.diff(logs, prepend=np.nan)
    columns = [changes]
    for period in periods:
        usual = seasonal_median(np.concatenate([changes, np.full(horizon, np.nan)]), period)
        columns += [logs - seasonal_median(logs, period), *(usual[at : size + at] for at in range(horizon + 1))]
    padded = np.pad(np.nan_to_num(np.column_stack(columns)), ((window - 1, 0), (0, 0)))
    return sliding_window_view(padded, window, axis=0).transpose(0, 2, 1)


def changes_ahead(model: LstmModel, inputs: Floats) -> Floats:
    """Return the expected changes of the logarithm for some `windows`, with shape (times, horizon)."""
    weights, bias = np.array(model.gates.weights), np.array(model.gates.bias)
    hidden = cell = np.zeros((len(inputs), len(bias) // 4))
    for step in range(model.window):  # einsum, because `@` would start BLAS threads
        gates = np.einsum("ti,gi->tg", np.hstack([inputs[:, step] / model.scale, hidden]), weights) + bias
        add, keep, new, show = np.split(gates, 4, axis=1)
        cell = _sigmoid(keep) * cell + _sigmoid(add) * np.tanh(new)
        hidden = _sigmoid(show) * np.tanh(cell)
    result: Floats = model.scale * (np.einsum("th,oh->to", hidden, np.array(model.head.weights)) + model.head.bias)
    return result


def forecast_with(
    data: bytes | None, name: str, history: History, steps: int, max_error: float = MAX_ERROR
) -> Forecast:
    """Like `forecast`, with the model file `data`. It is unusable if that is missing, malformed or unsuitable."""
    try:
        if data is None:
            raise ValueError("it does not exist")
        model = decode_model(data, LSTM_FORMAT)
        if model.step_seconds * 1000 != history.step_ms:
            raise ValueError(f"it needs stepSeconds = {model.step_seconds}")
        if steps > len(model.head.bias):
            raise ValueError(f"it forecasts {len(model.head.bias)} steps, but {steps} are needed")
    except ValueError as error:
        return Forecast(history.end_ms, history.step_ms, problem=f"the model {name} cannot be used: {error}")

    def prepare(logs: Floats, first: int) -> Predict:
        @cache
        def changes() -> Floats:
            return changes_ahead(model, windows(logs, model.periods, len(model.head.bias), model.window)[first:])

        return lambda ahead, _: np.concatenate([np.full(first, np.nan), logs[first:] + changes()[:, ahead - 1]])

    seasons_ms = [period * history.step_ms for period in model.periods]
    return forecast(history, steps, seasons_ms=seasons_ms, max_error=max_error, trained=prepare)


def _sigmoid(values: Floats) -> Floats:
    result: Floats = (1 + np.tanh(values / 2)) / 2  # unlike exp, tanh cannot overflow
    return result

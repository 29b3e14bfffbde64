"""Hand-written models for tests."""

from __future__ import annotations

from scheduler.model.features.learning import ACTIONS, Action, Bins, Layer, LstmModel, PolicyModel, QTable


def always(action: Action, interval_seconds: int = 1) -> PolicyModel:
    """Return a policy that chooses this action in every state."""
    row = tuple(float(candidate == action) for candidate in ACTIONS)
    table = QTable(bins=(Bins(feature="load", edges=(0.5,)),), values=(row, row))
    return PolicyModel(interval_seconds=interval_seconds, alpha=0.1, beta=1.0, function=table)


def seasonal_lstm(step_seconds: int, period: int, horizon: int = 3) -> LstmModel:
    """Return an LSTM that repeats the changes of earlier seasons. Its large scale keeps tanh almost linear."""
    width = 3 + 2 * horizon
    cell = [tuple(float(3 <= at <= 3 + ahead) for at in range(width)) for ahead in range(horizon)]
    zeros = [(0.0,) * width] * horizon
    bias = tuple(value for value in (20.0, -20.0, 0.0, 20.0) for _ in range(horizon))
    identity = tuple(tuple(float(row == column) for column in range(horizon)) for row in range(horizon))
    return LstmModel(
        step_seconds=step_seconds, periods=(period,), window=2, scale=100.0,
        gates=Layer(weights=(*zeros, *zeros, *cell, *zeros), bias=bias),
        head=Layer(weights=identity, bias=(0.0,) * horizon),
    )  # fmt: skip

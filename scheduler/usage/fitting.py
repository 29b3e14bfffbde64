"""Fit forecasts without blocking the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.telemetry.log import Logger
from scheduler.usage.forecast import Forecast
from scheduler.usage.predictor import Predictor


async def fit_in_thread(predictor: Predictor, fit: Callable[[], Forecast], log: Logger) -> None:
    """Run a function from `Predictor.due`. If it fails, the job does without a forecast until the next fit."""
    try:
        predictor.forecast = await asyncio.to_thread(fit)
    except Exception as error:  # a forecast changes no state, so it is no reason to end the replica
        log.error("a forecast failed", error=repr(error), exc_info=error)
        history, problem = predictor.history, f"internal error while forecasting: {type(error).__name__}"
        predictor.forecast = Forecast(history.end_ms, history.step_ms, problem=problem)

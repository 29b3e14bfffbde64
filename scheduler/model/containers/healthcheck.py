"""Translate Docker's health check, from a Compose file or an image, into a readiness probe."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from scheduler.model.containers.task import ExecAction, HealthcheckOptions, Probe

DEFAULT_INTERVAL_S: Final = 30
DEFAULT_TIMEOUT_S: Final = 30
DEFAULT_START_INTERVAL_S: Final = 5
DEFAULT_RETRIES: Final = 3


def readiness_probe(test: Sequence[str], options: HealthcheckOptions) -> Probe | None:
    """Return the probe for a test such as ``["CMD", "true"]``, or None if it has no command.

    It is not a liveness probe, because Docker never restarts an unhealthy container.
    """
    kind, *words = test or [""]
    if kind not in ("CMD", "CMD-SHELL") or not words:
        return None
    interval_s = options.interval_seconds or DEFAULT_INTERVAL_S
    start_interval_s = options.start_interval_seconds or DEFAULT_START_INTERVAL_S
    return Probe(
        exec=ExecAction(("/bin/sh", "-c", *words) if kind == "CMD-SHELL" else tuple(words)),
        # Docker waits this long too. An earlier check could reach the temporary server that initialises a database.
        initial_delay_seconds=min(interval_s, start_interval_s) if options.start_period_seconds else interval_s,
        period_seconds=interval_s,
        timeout_seconds=options.timeout_seconds or DEFAULT_TIMEOUT_S,
        failure_threshold=options.retries or DEFAULT_RETRIES,
    )

"""Combine an image's ``HEALTHCHECK`` with a job's `image_healthcheck`. No I/O."""

from __future__ import annotations

import math

import msgspec
from msgspec.structs import replace

from agents.images.pull import Healthcheck
from agents.prestart.hooks import PrestartFailed
from scheduler.model.containers.healthcheck import DEFAULT_INTERVAL_S, readiness_probe
from scheduler.model.containers.task import CHECKS_BYTES_MAX, GRACE_S_MAX, RETRIES_MAX, HealthcheckOptions, Probe


def image_probe(check: Healthcheck, overrides: HealthcheckOptions) -> Probe | None:
    """Return the readiness probe, or None if the image has no check. Raises PrestartFailed."""
    options = HealthcheckOptions(
        interval_seconds=overrides.interval_seconds or _seconds(check.interval),
        timeout_seconds=overrides.timeout_seconds or _seconds(check.timeout),
        start_period_seconds=overrides.start_period_seconds or _seconds(check.start_period),
        start_interval_seconds=overrides.start_interval_seconds or _seconds(check.start_interval),
        retries=overrides.retries or min(max(check.retries, 0), RETRIES_MAX),
    )
    probe = readiness_probe(check.test or (), options)
    if probe is None:
        if overrides.required:
            raise PrestartFailed("service_healthy needs a health check, but the image has none; set healthcheck.test")
        return None
    if not overrides.interval_seconds:  # an image's interval of minutes would outlast the waits for the start
        probe = replace(probe, initial_delay_seconds=min(probe.initial_delay_seconds, DEFAULT_INTERVAL_S))
    encoded = msgspec.json.encode(probe)
    if len(encoded) > CHECKS_BYTES_MAX:
        raise PrestartFailed(f"the image's HEALTHCHECK has more than {CHECKS_BYTES_MAX} bytes")
    try:
        return msgspec.json.decode(encoded, type=Probe)  # admission has not seen it, and the monitor must decode it
    except msgspec.ValidationError as error:
        raise PrestartFailed(f"the image's HEALTHCHECK is invalid: {error}") from None


def _seconds(duration_ns: int) -> int:
    return math.ceil(min(max(duration_ns, 0), GRACE_S_MAX * 10**9) / 10**9)

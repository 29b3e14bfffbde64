"""Resolve the fields about time: a batch job's deadline and estimate, and a real-time CPU reservation."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import date, datetime
from typing import Any, Final

from msgspec import Struct

from cluster.config.quantities import duration
from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.containers.drivers import OCI, PROCESS, driver_of
from scheduler.model.types import CPU_POLICY_LABEL, DEADLINE_REPLICAS_MAX, DURATION_MS_MAX, UNIX_MS_MAX
from scheduler.model.units import format_cpu, format_duration

TIMING_HINTS: Final = {
    "deadline": "write a duration such as 90m or 2h, or a time with a zone, such as 2030-01-31T06:00:00Z",
    "estimated_run_time": "write how long one allocation takes, such as 90s, 20m or 1.5h",
    "realtime": "write, for example: realtime: {runtime_us: 2000, period_us: 10000}",
}
_FIELDS: Final = ("deadline", "estimated_run_time")


class Timing(Struct, frozen=True):
    """The fields of `ResolvedJob` for the deadline and the estimate. 0 means that the job file has none."""

    estimate_ms: int = 0
    deadline_after_ms: int = 0
    deadline_at_ms: int = 0


def times_as_text(value: Mapping[str, Any]) -> Mapping[str, Any]:
    """Allow an unquoted time, which TOML and YAML decode themselves, and a plain number of seconds."""
    unquoted = [name for name in _FIELDS if isinstance(value.get(name), date) or type(value.get(name)) is int]
    return {**value, **{name: str(value[name]) for name in unquoted}} if unquoted else value


def resolve_timing(spec: JobSpec) -> Timing:
    """Convert the deadline and the estimate to milliseconds.

    Raises:
        JobFileError: A value is malformed, or the job cannot have it.
    """
    if spec.estimated_run_time is None:
        if spec.deadline is not None:
            raise _error("estimated_run_time", "is missing, but a deadline needs it")
        return Timing()
    if spec.kind != "batch":
        field = "estimated_run_time" if spec.deadline is None else "deadline"
        raise _error(field, f"has no meaning for kind {spec.kind}, which never finishes", "use kind: batch")
    estimate_ms = _duration_ms("estimated_run_time", spec.estimated_run_time)
    if spec.deadline is None:
        return Timing(estimate_ms)
    if spec.count > DEADLINE_REPLICAS_MAX:
        raise _error("replicas", f"is limited to {DEADLINE_REPLICAS_MAX} with a deadline", "divide the job")
    if ":" in spec.deadline or spec.deadline.count("-") > 1:
        if spec.schedule is not None:
            raise _error("deadline", "of a periodic job cannot be a fixed time", "write a duration, such as 2h")
        return Timing(estimate_ms, deadline_at_ms=_time_ms(spec.deadline))
    after_ms = _duration_ms("deadline", spec.deadline)
    if after_ms < estimate_ms:
        why = f"({format_duration(after_ms)}) is shorter than estimated_run_time ({format_duration(estimate_ms)})"
        raise _error("deadline", why, "allow for the run time plus the time that the job may wait")
    return Timing(estimate_ms, deadline_after_ms=after_ms)


def realtime_millicores(spec: JobSpec) -> int:
    """Return the CPU that the job's real-time reservation takes, rounded up, or 0 if it has none.

    Raises:
        JobFileError: The kernel would refuse the parameters on any node.
    """
    if (realtime := spec.realtime) is None:
        return 0
    if driver_of(spec, spec) not in (PROCESS, OCI):
        why = "needs runtimeClassName process or oci, whose threads the node's kernel schedules"
        raise _error("realtime", why, "leave runtimeClassName out")
    if spec.node_selector.get(CPU_POLICY_LABEL) == "static":
        why = "cannot be used on nodes with exclusive CPUs, because the kernel refuses it within a cpuset"
        raise _error("realtime", why, f"leave out realtime, or {CPU_POLICY_LABEL}")
    if not realtime.runtime_us <= (realtime.deadline_us or realtime.period_us) <= realtime.period_us:
        raise _error("realtime", "needs runtime_us <= deadline_us <= period_us")
    return -(-1000 * realtime.runtime_us // realtime.period_us)


def check_realtime_cpu(reserved_millicores: int, request_millicores: int) -> None:
    """Raise JobFileError if the CPU request does not cover the real-time reservation."""
    if request_millicores < reserved_millicores:
        reserved = format_cpu(reserved_millicores)
        why = f"({format_cpu(request_millicores)}) is less than the {reserved} that realtime reserves"
        raise _error("resources.requests.cpu", why, f"request at least {reserved}, or leave the request and limit out")


def _duration_ms(field: str, text: str) -> int:
    try:
        milliseconds = duration(f"{text}s" if text.isdecimal() else text, "ms")
    except ValueError as error:
        raise _error(field, f"is invalid: {error}") from None
    if not 1_000 <= milliseconds <= DURATION_MS_MAX:
        raise _error(field, f"must be between 1s and {format_duration(DURATION_MS_MAX)}")
    return milliseconds


def _time_ms(text: str) -> int:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise _error("deadline", f"is invalid: {text!r} is not a time") from None
    if moment.tzinfo is None:
        raise _error("deadline", "has no time zone")
    if not 0 < (time_ms := round(moment.timestamp() * 1000)) <= UNIX_MS_MAX:
        raise _error("deadline", f"is out of range: {text}")
    return time_ms


def _error(field: str, problem: str, hint: str = "") -> JobFileError:
    return JobFileError(f"{field} {problem}", hint=hint or TIMING_HINTS[field], field=field)

"""Validate and evaluate cron schedules: five fields as in crontab(5), or six with seconds first, in a time zone.

Daylight saving time follows Debian's cron(8). A schedule with a fixed hour and minute runs once: right after a skipped
interval, or in the first pass of a repeated one. A schedule whose hour or minute starts with ``*`` runs whenever the
local time matches. cronsim only sees naive times, because its own zone handling assumes shifts of a whole hour.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.containers.task import NAME_PATTERN
from scheduler.model.types import NO_CRON, CronSchedule, run_names

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND: Final = timedelta(seconds=1)
_DAY_S: Final = 86_400
"""A UTC offset changes by at most this much, and at most once in this time."""
_SEARCH_S: Final = 50 * 366 * _DAY_S
"""How far ahead a search looks. The rarest date, February 29 on a given weekday, recurs within 40 years."""
SCHEDULE_HINT: Final = 'write minute, hour, day, month and weekday, such as "30 2 * * *" or "*/5 * * * *"'
_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def resolve_schedule(spec: JobSpec) -> CronSchedule:
    """Validate and resolve a job's schedule.

    Raises:
        JobFileError: The schedule is invalid, never fires or belongs to a service.
    """
    if spec.schedule is None:
        options = {"timeZone": spec.time_zone, "concurrencyPolicy": spec.concurrency_policy, "suspend": spec.suspend}
        for name, value in options.items():
            if value is not None:
                raise JobFileError(f"{name} requires a schedule", hint="add a schedule", field=name)
        return NO_CRON
    if spec.kind != "batch":
        raise JobFileError(
            "a service runs all the time and has no schedule",
            hint="leave the schedule out, or use kind batch",
            field="schedule",
        )
    schedule = " ".join(spec.schedule.split())
    overlap = spec.concurrency_policy or "Forbid"
    if overlap == "Allow" and not re.fullmatch(NAME_PATTERN, longest := run_names(spec.name)[-1]):
        why = f"name is too long for concurrencyPolicy Allow, which may need a job named {longest}"
        raise JobFileError(why, hint="shorten it, so that such a name has at most 63 characters", field="name")
    cron = CronSchedule(_MACROS.get(schedule, schedule), spec.time_zone or "UTC", overlap, bool(spec.suspend))
    _check(cron)
    return cron


def _check(cron: CronSchedule) -> None:
    try:
        _zone(cron.zone)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise JobFileError(
            f"timeZone {cron.zone!r} is not a known time zone",
            hint="name a zone such as Europe/Zurich, or leave it out",
            field="timeZone",
        ) from None
    try:
        check_fires(cron, 0)
    except CronSimError as error:
        zoned = "TZ=" in cron.schedule
        raise JobFileError(
            f"schedule {cron.schedule!r}: {str(error)[:1].lower()}{str(error)[1:]}",
            hint="name the zone in timeZone" if zoned else SCHEDULE_HINT,
            field="schedule",
        ) from None


def check_fires(cron: CronSchedule, now_ms: int) -> None:
    """Raise JobFileError if there is a schedule and it has no run after `now_ms`. A zone's rules change over time."""
    if cron != NO_CRON and next_ms(cron, now_ms) is None:
        raise JobFileError(
            f"schedule {cron.schedule!r} never fires",
            hint="check its day and month, and that daylight saving time does not skip its hour",
            field="schedule",
        )


def next_ms(cron: CronSchedule, after_ms: int, until_ms: int | None = None) -> int | None:
    """Return the first scheduled time after `after_ms`, up to `until_ms` and within 50 years, or None.

    Times are Unix milliseconds.
    """
    start_s = after_ms // 1000 + 1
    end_s = start_s + _SEARCH_S if until_ms is None else min(start_s + _SEARCH_S, until_ms // 1000)
    try:
        found_s = _first_s(cron.schedule, _zone(cron.zone), start_s, end_s)
    except (StopIteration, OverflowError):  # no match in 50 years, or past the year 9999
        return None
    return None if found_s is None or found_s > end_s else 1000 * found_s


def last_ms(cron: CronSchedule, until_ms: int) -> int | None:
    """Return the last scheduled time up to `until_ms`. Searches with `next_ms`, so the two always agree."""

    def first_after(after_ms: int) -> int | None:
        return next_ms(cron, after_ms, until_ms)

    span_ms = 1000
    while (low_ms := first_after(max(0, until_ms - span_ms))) is None:
        if span_ms >= until_ms:
            return None
        span_ms *= 16
    high_ms = until_ms
    while (later_ms := first_after(low_ms)) is not None:
        middle_ms = (later_ms + high_ms) // 2
        beyond_ms = first_after(middle_ms)
        low_ms, high_ms = (later_ms, middle_ms) if beyond_ms is None else (beyond_ms, high_ms)
    return low_ms


def _first_s(schedule: str, zone: tzinfo, start_s: int, end_s: int) -> int | None:
    """Return the first scheduled Unix second from `start_s` on, searching one period of constant offset at a time.

    Gives up after `end_s`: every match may lie in an hour that daylight saving time skips.
    """

    def local(time_s: int) -> datetime:
        return (_EPOCH + time_s * _SECOND).astimezone(zone)

    def offset_s(time_s: int) -> int:
        return (local(time_s).utcoffset() or timedelta()) // _SECOND

    fixed = not any(field.startswith("*") for field in schedule.split()[-5:-3])
    naive_epoch = _EPOCH.replace(tzinfo=None)
    while start_s <= end_s:
        if fixed and local(start_s).fold:
            start_s = _change_s(lambda time_s: local(time_s).fold, start_s, start_s + _DAY_S)
        # At a forward shift, the previous second's offset includes the skipped local times.
        after_s = start_s - 1 + offset_s(start_s - 1 if fixed else start_s)
        match = next(CronSim(schedule, naive_epoch + after_s * _SECOND))
        due_s = max(start_s, (match - naive_epoch) // _SECOND - offset_s(start_s))
        horizon_s = min(due_s, start_s + _DAY_S)
        if offset_s(horizon_s) != offset_s(start_s):
            start_s = _change_s(offset_s, start_s, horizon_s)
        elif horizon_s == due_s:
            return due_s
        else:  # shifts that are more than a day from both ends cannot produce a match
            start_s = max(horizon_s, due_s - _DAY_S)
    return None


def _change_s(value: Callable[[int], int], start_s: int, end_s: int) -> int:
    """Return the second at which `value` changes, given that it changes once in ``(start_s, end_s]``."""
    first = value(start_s)
    return start_s + bisect_left(range(start_s, end_s), True, key=lambda time_s: value(time_s) != first)


def _zone(name: str) -> tzinfo:
    return UTC if name == "UTC" else ZoneInfo(name)

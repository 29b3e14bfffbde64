"""Parse and format the names, durations and times that the security commands share."""

from __future__ import annotations

import re
import time

from cluster.config.quantities import duration
from skerry.errors import UsageError


def check_name(pattern: str, text: str, what: str) -> None:
    """Raise UsageError unless `text` matches `pattern`. `what` says what it names, such as "replica ID"."""
    if not text or not re.fullmatch(pattern, text):
        raise UsageError(f"{text!r} is not a valid {what}", hint="use a short name of lowercase letters, digits and -")


def format_local_time(unix_ms: int | None) -> str:
    """Format a time in the local time zone. None is the expiry of a token that never expires."""
    return "never" if unix_ms is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_ms / 1000))


def parse_seconds(option: str, text: str) -> int:
    """Parse the duration that was given for `option`. Raises UsageError if it is invalid or below one second."""
    try:
        seconds = duration(text, "s")
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}", hint="write a duration such as 30m, 24h or 90d") from None
    if seconds < 1:
        raise UsageError(f"{option} {text} is too short", hint="write a duration such as 30m, 24h or 90d")
    return seconds

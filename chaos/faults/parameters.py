"""The parameters that faults take, and how their values are written."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Final

from msgspec import Meta, Struct

from chaos.errors import ScenarioInvalid
from cluster.config.quantities import duration

DURATION_S_MAX: Final = 3600.0
OFFSET_S_MAX: Final = 400 * 86_400.0
PERIOD_MS_MIN: Final = 50
DRIFT_PERCENT_MAX: Final = 50
BYTES_PER_S_MAX: Final = 100_000_000_000
RATE_MAX: Final = 10_000
TEXT_LENGTH_MAX: Final = 16_384
CRASH_POINTS: Final = 5
"""The number of the sandboxer's crash points (`chaos.simulation.os.syscalls.CRASH_POINTS`)."""

_NUMBER = r"([0-9]{1,12}(?:\.[0-9]{1,9})?)"
_DURATION = r"(?:[0-9]+|[0-9.]+(?:[eE][+-]?[0-9]+)? *(?:ns|us|ms|s|m|min|h|d))"
_PERCENT = re.compile(rf"([+-]?){_NUMBER}%")
_RATE = re.compile(rf"{_NUMBER}/s")
_BANDWIDTH = re.compile(rf"{_NUMBER} ?(KB|kB|MB|KiB|MiB)/s")
_BYTES = {"KB": 1_000, "kB": 1_000, "MB": 1_000_000, "KiB": 1 << 10, "MiB": 1 << 20}

DURATION_SCHEMA: Final = {"type": "string", "pattern": rf"^{_DURATION}( \+ {_DURATION})*$"}
Duration = Annotated[str, Meta(extra_json_schema=DURATION_SCHEMA)]
"""The pattern is only for editors. `parse_seconds` checks the value, and has a better message."""
Rate = Annotated[str, Meta(extra_json_schema={"pattern": f"^{_NUMBER}/s$"})]

Value = str | int
"""A parameter's value, as it is written in a scenario file or on the command line."""


class Parameter(Struct, frozen=True):
    """A field of a scenario step, which is also an option of `skerry chaos inject`.

    Attributes:
        parse: Converts (value, location for errors) to a text, or an integer in `unit`. None for a node selector.
        unit: The suffix of the parsed value's field in a fault's class, as in ``latency_ms``.
    """

    name: str
    description: str
    parse: Callable[[Value, str], Value] | None = None
    unit: str = ""

    @property
    def field(self) -> str:
        """The name of the parsed value in a fault's class."""
        return f"{self.name}_{self.unit}" if self.unit else self.name


def as_duration(milliseconds: int) -> str:
    """Write a time as in a scenario file."""
    return f"{milliseconds / 1000:.12g}s"


def parse_seconds(text: str, where: str, seconds_max: float = DURATION_S_MAX) -> float:
    """Parse a duration as in a job file, or a sum such as ``2m + 5s``. Raise ScenarioInvalid if it is malformed."""
    try:
        value = sum(map(_nanoseconds, text.split(" + "))) / 1e9
    except ValueError:
        hint = 'write it like "500ms", "5s" or "2m"'
        raise ScenarioInvalid(f"{where}: {text!r} is not a duration", hint=hint) from None
    if value > seconds_max:
        raise ScenarioInvalid(f"{where}: {text} is longer than {seconds_max:.0f} s")
    return value


@lru_cache(1024)  # the parser's exact arithmetic is slow, and a step parses its values at each use
def _nanoseconds(text: str) -> int:
    return duration(text if text.rstrip()[-1:].isalpha() else f"{text}s", "ns")


def _milliseconds(value: Value, where: str) -> int:
    if not str(value).rstrip()[-1:].isalpha():  # nobody who writes a latency of 100 means seconds
        raise ScenarioInvalid(f"{where}: {value!r} is not a duration with a unit", hint='write it like "100ms"')
    return round(parse_seconds(str(value), where) * 1000)


def _period(value: Value, where: str) -> int:
    if (period_ms := _milliseconds(value, where)) < PERIOD_MS_MIN:
        raise ScenarioInvalid(f"{where}: {value} is shorter than {PERIOD_MS_MIN} ms")
    return period_ms


def _offset(value: Value, where: str) -> int:
    text = str(value)
    sign, size = (-1, text[1:]) if text.startswith("-") else (1, text.removeprefix("+"))
    return sign * round(1000 * parse_seconds(size, where, OFFSET_S_MAX))


def _parts_per_million(value: Value, where: str, low_percent: int, high_percent: int) -> int:
    found = _PERCENT.fullmatch(str(value))
    if found is None:
        raise ScenarioInvalid(f"{where}: {value!r} is not a percentage", hint='write it like "10%"')
    percent = float(found.group(1) + found.group(2))
    if not low_percent <= percent <= high_percent:
        raise ScenarioInvalid(f"{where}: {value} is not between {low_percent}% and {high_percent}%")
    return round(percent * 10_000)


def _bandwidth(value: Value, where: str) -> int:
    found = _BANDWIDTH.fullmatch(str(value))
    if found is None or (bytes_per_s := round(float(found.group(1)) * _BYTES[found.group(2)])) < 1_000:
        raise ScenarioInvalid(f"{where}: {value!r} is not a rate of at least 1KB/s", hint='write it like "64KB/s"')
    if bytes_per_s > BYTES_PER_S_MAX:
        raise ScenarioInvalid(f"{where}: {value} is more than {BYTES_PER_S_MAX // _BYTES['MB']}MB/s")
    return bytes_per_s


def _integer(low: int, high: int) -> Callable[[Value, str], int]:
    def parse(value: Value, where: str) -> int:
        if re.fullmatch(r"[0-9]{1,9}", str(value)) is None or not low <= int(value) <= high:
            raise ScenarioInvalid(f"{where}: {value!r} is not a whole number from {low} to {high}")
        return int(value)

    return parse


def _glob(value: Value, where: str) -> str:
    if not 0 < len(str(value)) <= 256 or not str(value).isprintable():
        raise ScenarioInvalid(f"{where} must be a glob of 1 to 256 characters", hint='write it like "*.wal"')
    return str(value)


def _role(value: Value, where: str) -> int:
    if value not in ("voter", "learner"):
        raise ScenarioInvalid(f"{where}: {value!r} is neither voter nor learner")
    return int(value == "learner")


def _traffic(value: Value, where: str) -> int:
    if value not in ("control", "workloads"):
        raise ScenarioInvalid(f"{where}: {value!r} is neither control nor workloads", hint="omit it to affect both")
    return int(value == "workloads")


def _text(value: Value, where: str) -> str:
    text = str(value)
    if not text.strip() or len(text) > TEXT_LENGTH_MAX or "\0" in text:
        raise ScenarioInvalid(f"{where} must be a text of 1 to {TEXT_LENGTH_MAX} characters, without NUL")
    return text


PARAMETERS: Final = {
    parameter.name: parameter
    for parameter in (
        Parameter("target", "The nodes or allocations to act on. A link fault affects both directions."),
        Parameter("groups", "The sides of a partition, one selector each."),
        Parameter("bridge", "Nodes outside the groups that stay connected to every group."),
        Parameter("from", "The senders of the affected traffic."),
        Parameter("to", "The receivers of the affected traffic."),
        Parameter(
            "latency", "The added delay, such as 100ms: one way on a link, or per sync on a disk.", _milliseconds, "ms"
        ),
        Parameter("jitter", "The delay varies uniformly by ± this much, but is never negative.", _milliseconds, "ms"),
        Parameter(
            "loss",
            "The share of packets to drop, such as 10%.",
            lambda value, where: _parts_per_million(value, where, 0, 100),
            "ppm",
        ),
        Parameter("rate", "The bandwidth of each link, such as 64KB/s or 1MiB/s.", _bandwidth, "bytes_per_s"),
        Parameter("period", "The time between two changes, such as 500ms.", _period, "ms"),
        Parameter(
            "traffic",
            "Affect only the agents' links to replicas (control), or only links between their workloads (workloads).",
            _traffic,
        ),
        Parameter(
            "port",
            "Between workloads, affect only the connections to this port, on which the server itself listens.",
            _integer(1, 65_535),
        ),
        Parameter("offset", "How far the wall clock jumps, such as 30s or -30s.", _offset, "ms"),
        Parameter(
            "drift",
            "How much faster the clocks run, such as 20% or -20%.",
            lambda value, where: _parts_per_million(value, where, -DRIFT_PERCENT_MAX, DRIFT_PERCENT_MAX),
            "ppm",
        ),
        Parameter("after", "How long the successor leads before it loses power.", _milliseconds, "ms"),
        Parameter("files", "A glob for the files of an allocation that may be hit, such as *.wal.", _glob),
        Parameter("cpu", "The node's new CPU capacity in millicores.", _integer(1, 1_000_000), "millicores"),
        Parameter("point", f"The crash point, from 0 to {CRASH_POINTS - 1}.", _integer(0, CRASH_POINTS - 1)),
        Parameter("role", "The new member's role: voter (the default) or learner.", _role, "is_learner"),
        Parameter("run", "The shell command to run in each target.", _text),
        Parameter("undo", "A shell command to run in the same allocations at the end.", _text),
        Parameter("timeout", "The limit for each of the two commands: 30s by default.", _period, "ms"),
        Parameter("exits", "The members that the command shuts down on purpose. They must come back."),
        Parameter("removes", "The members that the command takes out of the system for good."),
        Parameter("file", "A job file, manifest or Compose file, relative to the scenario.", _text),
    )
}


def parse_rate(text: str, where: str) -> float:
    """Return the number in a rate such as ``20/s``. Raise ScenarioInvalid."""
    found = _RATE.fullmatch(text)
    if found is None or float(found.group(1)) > RATE_MAX:
        raise ScenarioInvalid(f'{where} must be like "20/s" and at most {RATE_MAX}/s, not {text!r}')
    return float(found.group(1))

"""Parse quantities such as ``250m``, ``64Mi`` and ``1G``, and the durations and sizes used in configuration.

The grammar follows Kubernetes resource quantities: a decimal number followed by a decimal suffix (m, k, M, G, T, P,
E), a binary suffix (Ki, Mi, Gi, Ti, Pi, Ei) or an exponent such as ``e3``. Arithmetic is exact. A value that is not a
whole number of the target unit is rejected, never rounded.
"""

from __future__ import annotations

import re
import string
from fractions import Fraction
from typing import Final

QUANTITY_PATTERN: Final = r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE]([+-]?[0-9]{1,3})|(m|k|M|G|T|P|E|[KMGTPE]i))?"
SUFFIXES: Final = {
    "": Fraction(1),
    "m": Fraction(1, 1000),
    **{suffix: Fraction(1000**power) for power, suffix in enumerate("kMGTPE", 1)},
    **{f"{suffix}i": Fraction(1024**power) for power, suffix in enumerate("KMGTPE", 1)},
}
DURATION_FORM: Final = "a duration such as 150ms, 2s or 5m"
SIZE_FORM: Final = "a size such as 65536, 64MiB or 1GiB"
CPU_FORM: Final = "an amount of CPU such as 4, 0.5 or 500m"

_QUANTITY: Final = re.compile(QUANTITY_PATTERN)
_TEXT_MAX: Final = 32
_EXPONENT_MAX: Final = 18
_DURATION_NS = {"ns": 1, "us": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "min": 60 * 10**9, "h": 3600 * 10**9}
_DURATION_NS["d"] = 24 * _DURATION_NS["h"]
_SIZE_BYTES = {suffix + unit: scale for suffix, scale in SUFFIXES.items() if suffix != "m" for unit in ("", "B")}
_CPU_MILLICORES = {"": Fraction(1000), "m": Fraction(1)}


class UnitError(ValueError):
    """A value is malformed or out of range; `hint` says how to write it."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def parse_quantity(text: str, hint: str) -> Fraction:
    """Return the exact value of a quantity, or raise UnitError with `hint`."""
    if len(text) > _TEXT_MAX:
        raise UnitError(f"a quantity of {len(text)} characters is too long", hint)
    match = _QUANTITY.fullmatch(text)
    if match is None:
        raise UnitError(f"{text!r} is not a valid quantity", hint)
    digits, exponent, suffix = match.groups()
    number = Fraction(digits)
    if exponent is None:
        return number * SUFFIXES[suffix or ""]
    if abs(int(exponent)) > _EXPONENT_MAX:
        raise UnitError(f"the exponent of {text!r} is out of range", hint)
    return number * Fraction(10) ** int(exponent)


def duration(text: str, unit: str) -> int:
    """Parse a duration as a whole number of `unit` ("ms", "s", ...), the unit of a bare number. Raises ValueError."""
    scales = {suffix: Fraction(ns, _DURATION_NS[unit]) for suffix, ns in _DURATION_NS.items()}
    return _parse_setting(text, {"": Fraction(1), **scales}, DURATION_FORM)


def size_bytes(text: str) -> int:
    """Parse a size in bytes; a trailing ``B`` is allowed, as in ``64MiB``. Raises ValueError."""
    return _parse_setting(text, _SIZE_BYTES, SIZE_FORM)


def cpu_millicores(text: str) -> int:
    """Parse an amount of CPU in millicores. Raises ValueError."""
    return _parse_setting(text, _CPU_MILLICORES, CPU_FORM)


def _parse_setting(text: str, scales: dict[str, Fraction], form: str) -> int:
    """Parse a number followed by one of the units in `scales`."""
    number = text.strip().rstrip(string.ascii_letters)
    suffix = text.strip().removeprefix(number)
    try:
        value = parse_quantity(number.rstrip(), form) * scales[suffix]
    except UnitError:
        raise ValueError(f"{text!r} is not {form}") from None
    except KeyError:
        raise ValueError(f"unknown unit {suffix!r}; use {form}") from None
    if value.denominator != 1:
        raise ValueError(f"{text!r} is more precise than this setting allows; use {form}")
    return value.numerator

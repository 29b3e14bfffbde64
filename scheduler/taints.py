from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from cluster.quantities import UnitError
from scheduler.model import LABEL_KEY_PATTERN, LABEL_VALUE_PATTERN, Taint, TaintEffect

_KEY: Final = re.compile(LABEL_KEY_PATTERN)
_VALUE: Final = re.compile(LABEL_VALUE_PATTERN)


def parse_taint(text: str) -> Taint:
    """Parse ``key=value:Effect`` or ``key:Effect``. Raises UnitError."""
    pair, colon, effect = text.rpartition(":")
    if not colon or effect not in tuple(TaintEffect):
        raise UnitError(
            f"{text[:80]!r} is not a taint", hint=f"write key=value:EFFECT, one of {', '.join(TaintEffect)}"
        )
    key, value = _split_pair(pair)
    return Taint(key, value, TaintEffect(effect))


def parse_label(text: str) -> tuple[str, str]:
    """Parse ``key=value``. Raises UnitError."""
    if "=" not in text:
        raise UnitError(f"{text[:80]!r} is not a label", hint="write key=value, or key- to remove it")
    return _split_pair(text)


def check_labels(labels: Mapping[str, str]) -> None:
    """Raise UnitError if a label key or value is invalid."""
    for key, value in labels.items():
        _split_pair(f"{key}={value}")


def format_taint(taint: Taint) -> str:
    """Format a taint as ``key=value:Effect``, or ``key:Effect`` if it has no value."""
    return f"{taint.key}={taint.value}:{taint.effect}" if taint.value else f"{taint.key}:{taint.effect}"


def _split_pair(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    if not _KEY.fullmatch(key):
        raise UnitError(
            f"{key[:80]!r} is not a label key",
            hint="use letters, digits, - _ . and optionally a prefix such as example.org/",
        )
    if not _VALUE.fullmatch(value):
        raise UnitError(f"{value[:80]!r} is not a label value", hint="use at most 63 letters, digits, - _ .")
    return key, value

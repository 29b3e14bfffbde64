"""Defaults for optional callbacks."""

from __future__ import annotations


def always_zero() -> int:
    """Return 0."""
    return 0


def always_empty() -> tuple[()]:
    """Return an empty tuple."""
    return ()

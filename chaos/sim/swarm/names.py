from __future__ import annotations

from typing import Final

TEAM: Final = "team"
"""The second namespace."""
_DEFAULT_PREFIX: Final = "default/"


def qualified_name(target: str) -> str:
    """Return a job's qualified name: ``web`` becomes ``default/web``."""
    return target if "/" in target else _DEFAULT_PREFIX + target


def plan_name(job: str) -> str:
    """Return a job's name as plans use it, without the default namespace."""
    return job.removeprefix(_DEFAULT_PREFIX)

from __future__ import annotations

from typing import Final

TEAM: Final = "team"
"""The second namespace."""
_DEFAULT: Final = "default/"


def job_of(target: str) -> str:
    """Return a job's qualified name: ``web`` becomes ``default/web``."""
    return target if "/" in target else _DEFAULT + target


def target_of(job: str) -> str:
    """Return a job's name as plans use it, without the default namespace."""
    return job.removeprefix(_DEFAULT)

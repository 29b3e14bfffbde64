"""The names of the jobs that a load generator submits, such as ``load4-1f30c``.

The tag at the end comes from the run's ID. It keeps the jobs of different runs on one cluster apart.
"""

from __future__ import annotations

import re
from typing import Final

_TAG_LENGTH: Final = 5
_LOAD_JOB: Final = re.compile(rf"[^/]+/load([0-9]+(-.+)?|-http)-[0-9a-f]{{{_TAG_LENGTH}}}")


def load_job_name(run: str, stem: str) -> str:
    """Return the name of one of a run's jobs. `stem` starts with its number, or is ``-http``."""
    return f"load{stem}-{run[-_TAG_LENGTH:]}"


def belongs_to_run(id: str, run: str) -> bool:
    """Return whether the ID of a job or an allocation is one of a run's load."""
    name = id.partition("/")[2].partition(".")[0]
    return name.startswith("load") and name.endswith(f"-{run[-_TAG_LENGTH:]}")


def is_load_job(job: str) -> bool:
    """Return whether a job ID is one that a load generator chooses."""
    return _LOAD_JOB.fullmatch(job) is not None


def without_tag(allocation: str) -> str:
    """Return the name that the picture gives to an allocation of a load, such as ``load4.0``, or else ""."""
    job, _, ordinal = allocation.rpartition(".")
    return f"{job.partition('/')[2].rpartition('-')[0]}.{ordinal}" if is_load_job(job) else ""

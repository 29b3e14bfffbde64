"""Record which job and node apply is working on, so that a crash can name the job to quarantine.

One entry may hold the reports or placements of many jobs, and others, such as `NodesLost`, name no job at all. A rule
that turns to one job of several therefore says so::

    for job in jobs:
        with WorkingOn(job.id):
            ...

The record is attached to the exception as it leaves the block. A field of the store would have to be reset on every
way out, also where an exception is handled, or it would blame the previous job for a later crash.

Entering a block costs three calls. Loops over placements, reports and rows call `blame` from an `except` clause
instead, which costs nothing while they succeed.
"""

from __future__ import annotations

from typing import Final

from scheduler.errors import JobError

_ATTRIBUTE: Final = "blamed_job_and_node"


def blamed(error: Exception) -> tuple[str, str]:
    """Return the job and the node that apply was working on when it raised `error`. Each is "" if there was none."""
    guarded_job = error.job if isinstance(error, JobError) else ""
    return getattr(error, _ATTRIBUTE, (guarded_job, ""))


def blame(error: Exception, job: str = "", *, allocation: str = "", node: str = "") -> None:
    """Record a job, or that of an allocation, and a node. The innermost job and the innermost node are kept."""
    inner_job, inner_node = blamed(error)
    setattr(error, _ATTRIBUTE, (inner_job or job or allocation.rpartition(".")[0], inner_node or node))


class WorkingOn:
    """A context manager that calls `blame` for an exception. Unlike `JobTable.guard`, it leaves the exception fatal."""

    __slots__ = ("_allocation", "_job", "_node")

    def __init__(self, job: str = "", *, allocation: str = "", node: str = "") -> None:
        self._job, self._allocation, self._node = job, allocation, node

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception):
            blame(error, self._job, allocation=self._allocation, node=self._node)

"""Describe a log entry whose application raised an exception, and say how to recover from it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple

from cluster.serialization.decoding import DECODE_ERRORS
from raft.messages import Entry
from scheduler.errors import REASON_MAX, CommandTooNew
from scheduler.model import commands
from scheduler.model.types import ResolvedJob, job_id
from scheduler.state.blame import blamed

NAMES_MAX: Final = 20
_JOB_CHANGES: Final = (commands.StopJob, commands.ScaleJob, commands.RestartJob, commands.PromoteJob, commands.PurgeJob)
_CLIENT_REQUESTS: Final = (*_JOB_CHANGES, commands.SubmitJob, commands.SubmitJobs)
"""The cluster does not propose these again by itself, so their jobs can keep running."""


class FailedEntry(Struct, frozen=True):
    """The report for the operator."""

    message: str
    hint: str


def describe_failure(entry: Entry, error: Exception) -> FailedEntry:
    """Name the command, the job and the node that an entry failed on."""
    cause = repr(error)[:REASON_MAX]
    recover = f"run `skerry recover` with --until-index {entry.index - 1}"
    discard = f"{recover} to discard it and all later entries"
    try:
        outer = commands.decode(entry.data)
    except (CommandTooNew, *DECODE_ERRORS):
        return FailedEntry(f"log entry {entry.index} cannot be applied: {cause}", discard)
    command = getattr(outer, "command", outer)

    job, node = blamed(error)
    jobs = [job] if job else _distinct(map(_job_of, _parts(command)))
    nodes = [node] if node else _nodes_of(_parts(command), jobs)

    subjects = [type(command).__name__, *(f"job {job}" for job in jobs), *(f"node {node}" for node in nodes)]
    if isinstance(command, _CLIENT_REQUESTS) or not (jobs or nodes):
        hint = f"{discard}, and do not repeat the request"
    elif jobs:
        job = jobs[0] if len(jobs) == 1 else "JOB"
        hint = f"{recover} --quarantine {job} to discard it and set the job aside"
    else:
        hint = f"stop the node's agent, and {discard}"
    return FailedEntry(f"log entry {entry.index} ({', '.join(subjects)}) cannot be applied: {cause}", hint)


def _distinct(names: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(filter(None, names)))[:NAMES_MAX]


def _parts(value: object) -> Iterator[Struct]:
    """Yield a command and the structs in it, without those inside a job's specification."""
    if isinstance(value, Struct):
        yield value
        if not isinstance(value, ResolvedJob):
            yield from _parts(astuple(value))
    elif isinstance(value, tuple):
        for item in value:
            yield from _parts(item)


def _job_of(value: object) -> str:
    if isinstance(value, ResolvedJob):
        return job_id(value.workload.namespace, value.workload.job)
    if isinstance(value, _JOB_CHANGES):
        return job_id(value.namespace, value.name)
    name = _text(value, "allocation").rpartition(".")[0] or _text(value, "job")
    return name if "/" in name else ""


def _nodes_of(values: Iterable[object], jobs: list[str]) -> list[str]:
    """Return the nodes that these values name, except in values that are only about other jobs."""
    nodes = []
    for value in values:
        if node := _text(value, "node"):
            about = list(filter(None, map(_job_of, _parts(value))))
            if not about or any(job in about for job in jobs):
                nodes.append(node)
    return _distinct(nodes)


def _text(value: object, field: str) -> str:
    text = getattr(value, field, "") if isinstance(value, Struct) else ""
    return text if isinstance(text, str) else ""

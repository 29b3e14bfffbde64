"""Turn the API's responses into what the pages of jobs and nodes show: lists, specifications, events and usage."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import yaml
from msgspec import Struct
from msgspec.structs import replace
from yarl import URL

from chaos.backends.protocols import ApiResponse
from chaos.trace.clients.load_jobs import is_load_job
from scheduler.model.responses.applications import ApplicationResponse
from scheduler.model.responses.base import PageResponse
from scheduler.model.responses.jobs import JobDetail, JobList, JobSpecification, JobSummary
from scheduler.model.responses.usage import CpuAndMemory, UsageLimits, UsageResponse
from skerry.client.event_text import INTERNAL_KINDS, Event, describe, matches
from skerry.client.transport import PAGE_ITEMS_MAX

EVENTS_MAX = 200
PAGES_MAX = 10
"""How many pages of the API are read to fill one page that leaves jobs out."""

RUN_ID = "c[0-9a-f]{7}[a-f]"
"""The pattern of a live run's ID, which is also the namespace of its system."""

Job = TypeVar("Job", JobSummary, JobDetail)
Read = Callable[[str], Awaitable[ApiResponse]]


class JobsPage(PageResponse, frozen=True, kw_only=True):
    """A page of jobs.

    Attributes:
        hidden: How many jobs of a load generator were left out.
        provisional: The jobs that each replica without a quorum has changed.
    """

    jobs: list[JobSummary]
    hidden: int
    provisional: dict[str, list[JobSummary]]


class JobWithSides(JobDetail, frozen=True, kw_only=True):
    """A job, with the provisional view of each replica that has no quorum."""

    sides: dict[str, JobDetail]


class JobFile(Struct, frozen=True):
    """A version of a job as YAML."""

    version: int
    text: str


class EventRow(Struct, frozen=True):
    """An event in words."""

    time_ms: int | None
    subject: str
    message: str


class EventList(Struct, frozen=True):
    """Events, oldest first. `index` is where to continue. With `has_gap`, the replica no longer has some of them."""

    events: list[EventRow]
    index: int
    has_gap: bool


class UsageSample(Struct, frozen=True):
    """The totals of the `measured` nodes or allocations. A total is None if any part is, or if there are no parts."""

    time_s: float
    measured: dict[str, CpuAndMemory]
    usage: UsageLimits
    requests: UsageLimits
    limits: UsageLimits


def with_application(job: Job) -> Job:
    """Make the system of an experiment an `application` too. Its ID is the run's, without a slash."""
    namespace = job.job.partition("/")[0]
    return replace(job, application=job.application or namespace) if re.fullmatch(RUN_ID, namespace) else job


async def application_jobs(read: Read, application: str) -> dict[str, str]:
    """Return the state of each job of an application or experiment."""
    if "/" in application:
        url = URL("/v1/applications") / application
    else:
        url = URL("/v1/jobs").with_query(namespace=application)
    states: dict[str, str] = {}
    for _ in range(PAGES_MAX):
        response = await read(str(url.update_query(stale="true")))
        page: ApplicationResponse | JobList
        if "/" in application:
            page = response.decode(ApplicationResponse)
            jobs = [row for row in page.members if row.member.kind == "job"]
            states |= {f"{row.member.namespace}/{row.member.name}": row.state for row in jobs}
        else:
            page = response.decode(JobList)
            states |= {job.job: job.state for job in page.jobs}
        if not page.next_token:
            break
        url = url.update_query(next_token=page.next_token)
    return states


async def list_jobs(read: Read, path: str, *, shows_load: bool) -> JobsPage:
    """Read a page of jobs. Unless `shows_load`, the load generator's are counted as `hidden`, and others fill up."""
    jobs: list[JobSummary] = []
    url, hidden = URL(path), 0
    for _ in range(PAGES_MAX):
        page = (await read(str(url))).decode(JobList)
        kept = [job for job in page.jobs if shows_load or not is_load_job(job.job)]
        left_out = len(page.jobs) - len(kept)
        jobs, hidden = jobs + kept, hidden + left_out
        if not left_out or not page.next_token:
            break
        missing = int(url.query.get("limit", PAGE_ITEMS_MAX)) - len(kept)
        url = url.update_query(next_token=page.next_token, limit=missing)
    committed = [with_application(job) for job in jobs if not job.provisional]
    return JobsPage(index=page.index, next_token=page.next_token, jobs=committed, hidden=hidden, provisional={})


def job_file(response: JobSpecification) -> JobFile:
    """Write a specification as YAML."""
    text = yaml.dump(response.specification, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1 << 20)
    return JobFile(response.version, text)


class _Dumper(yaml.SafeDumper):
    """Writes text of several lines, such as a script, as a literal block."""

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        return super().represent_scalar(tag, value, "|" if "\n" in value else style)


def select_events(lines: Sequence[Event], namespace: str, job: str, node: str) -> EventList:
    """Describe the latest events of a job or node."""
    ignored = ("heartbeat", "gap", "dropped", "end", *INTERNAL_KINDS)
    events = [line for line in lines if line["k"] not in ignored and matches(line, namespace, job, node)]
    rows = [EventRow(event.get("time_ms"), *describe(event)) for event in events[-EVENTS_MAX:]]
    has_gap = any(line["k"] == "gap" and "since" in line for line in lines)
    return EventList(rows, lines[-1]["index"], has_gap)


def total_usage(usage: UsageResponse, now_s: float, node: str) -> UsageSample:
    """Return one sample for the charts of a node or, without `node`, of the listed allocations."""
    if node:
        measured = {row.id: row.usage for row in usage.nodes if row.usage}
        requests = _total([row.requests for row in usage.nodes if row.usage])
        limits = _total([row.capacity for row in usage.nodes if row.usage])
    else:
        measured = {row.id: row.usage for row in usage.allocations}
        requests = _total([row.requests for row in usage.allocations])
        limits = _total([row.limits for row in usage.allocations])
    return UsageSample(now_s, measured, _total(list(measured.values())), requests, limits)


def _total(parts: Sequence[CpuAndMemory | UsageLimits]) -> UsageLimits:
    def add(amounts: list[int | None]) -> int | None:
        return sum(filter(None, amounts)) if amounts and None not in amounts else None

    return UsageLimits(
        cpu_millicores=add([part.cpu_millicores for part in parts]),
        memory_bytes=add([part.memory_bytes for part in parts]),
    )

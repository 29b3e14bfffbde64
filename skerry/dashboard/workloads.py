"""Turn the API's responses into what the pages of jobs and nodes show: lists, specifications, events and usage."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import yaml
from yarl import URL

from skerry.client.event_text import INTERNAL_KINDS, Event, describe, matches
from skerry.client.transport import PAGE_ITEMS_MAX
from skerry.dashboard.monitor import Document

EVENTS_MAX = 200
PAGES_MAX = 10
"""How many pages of the API are read to fill one page that leaves jobs out."""

RUN_ID = "c[0-9a-f]{7}[a-f]"
"""The pattern of a live run's ID, which is also the namespace of its system."""
_LOAD_JOB = re.compile(rf"[^/]+/(skerry-load-[0-9a-f]{{6}}|{RUN_ID})-([0-9]+(-.+)?|http)")
"""The generators name their jobs after the run: that of `BackgroundLoad`, or that of a scenario."""


def is_load_job(job: str) -> bool:
    """Return whether a job ID is one that a load generator chooses."""
    return _LOAD_JOB.fullmatch(job) is not None


def with_application(job: Document) -> Document:
    """Make the system of an experiment an `application` too. Its ID is the run's, without a slash."""
    namespace = job["job"].partition("/")[0]
    return {"application": namespace} | job if re.fullmatch(RUN_ID, namespace) else job


async def application_jobs(read: Callable[[str], Awaitable[Any]], application: str) -> dict[str, str]:
    """Return the state of each job of an application or experiment."""
    if "/" in application:
        url = URL("/v1/applications") / application
    else:
        url = URL("/v1/jobs").with_query(namespace=application)
    states: dict[str, str] = {}
    for _ in range(PAGES_MAX):
        page: Document = await read(str(url.update_query(stale="true")))
        states |= {job["job"]: job["state"] for job in page.get("jobs", ())}
        for row in page.get("members", ()):
            if row["member"]["kind"] == "job":
                states["{namespace}/{name}".format_map(row["member"])] = row["state"]
        if not page.get("next_token"):
            break
        url = url.update_query(next_token=page["next_token"])
    return states


async def list_jobs(read: Callable[[str], Awaitable[Any]], path: str, *, shows_load: bool) -> Document:
    """Read a page of jobs. Unless `shows_load`, the load generator's are counted as `hidden`, and others fill up."""
    jobs: list[Document] = []
    url, hidden = URL(path), 0
    for _ in range(PAGES_MAX):
        page: Document = await read(str(url))
        kept = [job for job in page["jobs"] if shows_load or not is_load_job(job["job"])]
        left_out = len(page["jobs"]) - len(kept)
        jobs, hidden = jobs + kept, hidden + left_out
        if not left_out or "next_token" not in page:
            break
        missing = int(url.query.get("limit", PAGE_ITEMS_MAX)) - len(kept)
        url = url.update_query(next_token=page["next_token"], limit=missing)
    return page | {"jobs": jobs, "hidden": hidden}


def specification(response: Document) -> Document:
    """Return the `version` of a `JobSpecification`, and its job file as YAML `text`."""
    text = yaml.dump(response["specification"], Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1 << 20)
    return {"version": response["version"], "text": text}


class _Dumper(yaml.SafeDumper):
    """Writes text of several lines, such as a script, as a literal block."""

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        return super().represent_scalar(tag, value, "|" if "\n" in value else style)


def select_events(lines: Sequence[Event], namespace: str, job: str, node: str) -> Document:
    """Describe the latest events of a job or node, oldest first.

    `index` is where to continue, and `has_gap` says that the replica no longer has some of the requested events.
    """
    ignored = ("heartbeat", "gap", "dropped", "end", *INTERNAL_KINDS)
    events = [line for line in lines if line["k"] not in ignored and matches(line, namespace, job, node)]
    rows = []
    for event in events[-EVENTS_MAX:]:
        subject, message = describe(event)
        rows.append({"time_ms": event.get("time_ms"), "subject": subject, "message": message})
    has_gap = any(line["k"] == "gap" and "since" in line for line in lines)
    return {"events": rows, "index": lines[-1]["index"], "has_gap": has_gap}


def total_usage(usage: Document, now_s: float, node: str) -> Document:
    """Return one sample for the charts of a node or, without `node`, of the listed allocations.

    An amount is None if nothing was measured, and a limit also if some allocation has none.
    """
    if node:
        rows = [row | {"limits": row["capacity"]} for row in usage["nodes"] if row["usage"]]
    else:
        rows = usage["allocations"]

    def total(kind: str, resource: str) -> int | None:
        amounts = [row[kind][resource] for row in rows]
        return sum(amounts) if amounts and None not in amounts else None

    return {
        "time_s": now_s,
        "measured": {row["id"]: row["usage"] for row in rows},
        **{
            resource: {kind: total(kind, resource) for kind in ("usage", "requests", "limits")}
            for resource in ("cpu_millicores", "memory_bytes")
        },
    }

"""Turn the API's responses into what the pages of jobs and nodes show: lists, specifications, events and usage."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import yaml
from yarl import URL

from scheduler.model.task import Task
from scheduler.model.units import format_cpu, format_duration, format_gpu, format_memory
from skerry.client.event_text import INTERNAL_KINDS, Event, describe, matches
from skerry.client.transport import PAGE_ITEMS_MAX
from skerry.lab.ui.monitor import Document

EVENTS_MAX = 200
PAGES_MAX = 10
"""How many pages of the API are read to fill one page that leaves jobs out."""

_LOAD_JOB = re.compile(r"[^/]+/(load-[0-9a-f]{6}|c[0-9a-f]{8})-([0-9]+(-.+)?|http)")
"""The generators name their jobs after the run: that of `BackgroundLoad`, or that of a scenario."""
_AMOUNTS: dict[str, tuple[str, Callable[[int], str | int]]] = {
    "cpu_millicores": ("cpu", format_cpu),
    "memory_bytes": ("memory", format_memory),
    "storage_bytes": ("ephemeral-storage", format_memory),
    "gpu_thousandths": ("gpu", format_gpu),
}
_SAME_IN_A_JOB_FILE = (
    "ports",
    "labels",
    "pool",
    "priority",
    "consistency",
    "nodeSelector",
    "tolerations",
    "placement",
    "subdomain",
    "depends_on",
    "autoscaling",
    "restartPolicy",
    "schedulerName",
    "schedule",
    "timeZone",
    "concurrencyPolicy",
    "suspend",
)


def is_load_job(job: str) -> bool:
    """Return whether a job ID is one that a load generator chooses."""
    return _LOAD_JOB.fullmatch(job) is not None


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


def specification(job: Document) -> str:
    """Return the settings in a `JobDetail` as YAML, with the names and units of a job file where it has them."""
    namespace, name = job["job"].split("/")
    fields = {"name": name, "namespace": namespace, "kind": job["kind"], "replicas": job["replicas"]}
    fields |= {key: job[key] for key in Task.__struct_encode_fields__ if key in job}
    # With several containers, `resources` in a job file belongs to the main one, but the API has only the sums.
    resources = "total_resources" if job.get("container_limits") else "resources"
    derived = {
        resources: {"requests": _amounts(job["requests"]), "limits": _amounts(job["limits"])},
        **{key: job.get(key) for key in _SAME_IN_A_JOB_FILE},
        **job.get("batch", {}),
        "rules": {key: rule for key, rule in job.get("rules", {}).items() if rule},
        "estimated_run_time": job.get("estimate_ms") and format_duration(job["estimate_ms"]),
        "minReadySeconds": job["ready_ms"] // 1000,
        "strategy": job["auto_rollback"] and {"auto_rollback": True},
    }
    fields |= {key: value for key, value in derived.items() if value}
    fields |= {key: job[key] for key in ("ingress", "egress") if key in job}  # an empty list allows nothing
    if job["backoffLimit"] >= 0:
        fields["backoffLimit"] = job["backoffLimit"]
    return yaml.safe_dump(_without_nulls(fields), sort_keys=False, allow_unicode=True, width=1 << 20)


def _amounts(amounts: dict[str, int]) -> dict[str, str | int]:
    shown = {}
    for key, amount in amounts.items():
        name, formatted = _AMOUNTS.get(key, (key, int))
        if amount:
            shown[name] = formatted(amount)
    return shown


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value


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

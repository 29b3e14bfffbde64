"""Compare two versions of a job field by field, using the job file's field names and units."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.containers.drivers import AUTO
from scheduler.model.pins import ABSENT, Pins
from scheduler.model.redaction import redacted
from scheduler.model.responses.jobs import FieldChange
from scheduler.model.types import ResolvedJob, Workload
from scheduler.model.units import format_cpu, format_duration, format_gpu, format_memory, format_time

_INLINE: Final = ("workload", "task", "rules", "update", "cron", "batch")
"""Structs whose own name does not appear in job file paths."""

DIGEST_CHARS_SHOWN: Final = len("sha256:") + 12

_RENAMED: Final = {
    "extended": "resources.requests",
    "node_selector": "nodeSelector",
    "node_terms": "affinity.nodeAffinity",
    "node_preferences": "affinity.nodeAffinity",
    "pod_affinity.required": "affinity.podAffinity",
    "pod_affinity.preferred": "affinity.podAffinity",
    "pod_affinity.required_anti": "affinity.podAntiAffinity",
    "pod_affinity.preferred_anti": "affinity.podAntiAffinity",
    "spread": "topologySpreadConstraints",
}
"""Path prefixes with another name in the job file. The rest of the path is kept."""


def _seconds(milliseconds: int) -> int:
    return milliseconds // 1000


def _backoff_limit(failures: int) -> int | None:
    return None if failures < 0 else failures


_FORMATTED: Final[dict[str, tuple[str, Callable[[Any], Any]]]] = {
    "cpu_millicores": ("resources.requests.cpu", format_cpu),
    "memory_bytes": ("resources.requests.memory", format_memory),
    "pids": ("resources.requests.pids", int),
    "storage_bytes": ("resources.requests.ephemeral-storage", format_memory),
    "gpu_thousandths": ("resources.requests.gpu", format_gpu),
    "limits.cpu_millicores": ("resources.limits.cpu", format_cpu),
    "limits.memory_bytes": ("resources.limits.memory", format_memory),
    "limits.storage_bytes": ("resources.limits.ephemeral-storage", format_memory),
    "limits.pids": ("resources.limits.pids", int),
    "limits.io.read_bps": ("resources.limits.io.readBps", format_memory),
    "limits.io.write_bps": ("resources.limits.io.writeBps", format_memory),
    "limits.io.read_iops": ("resources.limits.io.readIops", int),
    "limits.io.write_iops": ("resources.limits.io.writeIops", int),
    "restart_policy": ("restartPolicy", str),
    "backoff_limit": ("backoffLimit", _backoff_limit),
    "indexed": ("completionMode", lambda indexed: "Indexed" if indexed else "NonIndexed"),
    "ordered": ("podManagementPolicy", lambda ordered: "OrderedReady" if ordered else "Parallel"),
    "preemption": ("preemptionPolicy", str),
    "profile": ("schedulerName", str),
    "available_min": ("disruptionBudget.minAvailable", int),
    "unavailable_max": ("strategy.rollingUpdate.maxUnavailable", int),
    "surge_max": ("strategy.rollingUpdate.maxSurge", int),
    "ready_ms": ("minReadySeconds", _seconds),
    "deadline_ms": ("progressDeadlineSeconds", _seconds),
    "on_delete": ("strategy.type", lambda on_delete: "OnDelete" if on_delete else None),
    "canary": ("strategy.canary", int),
    "auto_rollback": ("strategy.auto_rollback", bool),
    "estimate_ms": ("estimated_run_time", lambda value: format_duration(value) if value else None),
    "deadline_after_ms": ("deadline", lambda value: format_duration(value) if value else None),
    "deadline_at_ms": ("deadline", lambda value: format_time(value) if value else None),
    "zone": ("timeZone", str),
    "overlap": ("concurrencyPolicy", str),
}
"""Fields with another name or unit in the job file: (name, formatter)."""
_DERIVED: Final = ("proportions.", "drivers.", "amounts.", "naming.", "defaults_version.")
"""Fields that follow from others that are compared, or show only through them."""


def diff_jobs(before: ResolvedJob, after: ResolvedJob, *, reveal: bool = False) -> list[FieldChange]:
    """Return the changed fields, in declaration order.

    Unless `reveal` is set, a sensitive value that changed is listed, but hidden.
    """
    shown = (before, after) if reveal else (redacted(before), redacted(after))
    return list(_diff("", before, after, *shown))


def _diff(path: str, before: Any, after: Any, shown_before: Any, shown_after: Any) -> Iterator[FieldChange]:
    """Compare `before` with `after`, and describe the differences with the values to be shown in their place."""
    if before == after or path in _DERIVED:
        return
    if isinstance(before, Pins):
        yield from _diff_pins(before, after)
        return
    if isinstance(before, Workload):
        old, new = ports_as_written(before), ports_as_written(after)
        if old != new:
            yield FieldChange("ports", old, new)
        before, after = (replace(version, ports=(), protocols=(), container_ports=()) for version in (before, after))
    values = before, after, shown_before, shown_after
    if isinstance(before, Struct) and type(before) is type(after):
        for field, name in zip(before.__struct_fields__, before.__struct_encode_fields__, strict=True):
            inner = path if field in _INLINE else f"{path}{name}."
            yield from _diff(inner, *(getattr(value, field) for value in values))
    elif isinstance(before, dict) and isinstance(after, dict):
        for key in sorted({**before, **after}):
            yield from _diff(f"{path}{key}.", *(value.get(key) for value in values))
    else:
        name, formatter = _FORMATTED.get(path.rstrip("."), ("", msgspec.to_builtins))
        field = name or _renamed(path.rstrip("."))
        yield FieldChange(field, formatter(shown_before), formatter(shown_after))


def _diff_pins(before: Pins, after: Pins) -> Iterator[FieldChange]:
    """Compare the pins of two revisions. A reference that only one revision has is a change of another field."""
    old, new = _pinned(before), _pinned(after)
    for field, (identity, shown) in new.items():
        if field in old and old[field][0] != identity:
            yield FieldChange(field, old[field][1], shown)


def _pinned(pins: Pins) -> dict[str, tuple[int | str, str]]:
    """Return (identity, text) for each pin that is set, by its name in a diff."""
    found: dict[str, tuple[int | str, str]] = {}
    for pin in pins.objects:
        if pin.index:
            found[f"{pin.kind} {pin.name}"] = pin.index, "absent" if pin.index == ABSENT else f"version {pin.version}"
    found |= {f"image {name}": (digest, digest[:DIGEST_CHARS_SHOWN]) for name, digest in pins.images if digest}
    if pins.driver not in ("", AUTO):
        found["driver"] = pins.driver, pins.driver
    return found


def ports_as_written(workload: Workload) -> list[dict[str, str | int]]:
    """Return the ports as a job file gives them, without defaults."""
    ports = msgspec.to_builtins(workload.port_mappings())
    return [{key: value for key, value in port.items() if value not in ("", 0, "TCP")} for port in ports]


def _renamed(path: str) -> str:
    """Return the job file's name for a path that is not in `_FORMATTED`."""
    for internal, external in _RENAMED.items():
        if path == internal or path.startswith(f"{internal}."):
            return external + path[len(internal) :]
    return path

"""Build Kubernetes manifests, and malformed variants of them."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from scheduler.jobspec.kubernetes.convert import KINDS


def manifest(kind: str, spec: Any = None, pod: Any = None, container: Any = None) -> dict[str, Any]:
    pod = {"containers": [{"name": "main", "image": "app:1", **(container or {})}], **(pod or {})}
    body = pod if kind == "Pod" else {"template": {"metadata": {"labels": {"app": "web"}}, "spec": pod}}
    if kind == "CronJob":
        body = {"schedule": "*/5 * * * *", "jobTemplate": {"spec": body}}
    return {"apiVersion": KINDS[kind][0], "kind": kind, "metadata": {"name": "web"}, "spec": body | (spec or {})}


def other_object(kind: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": KINDS.get(kind, ["v1"])[0], "kind": kind, "metadata": {"name": "web"}, **fields}


def mutations(value: Any) -> Iterator[Any]:
    """Yield copies of `value` in which one part has another type."""
    yield from (None, 7, "x", [[]], [{}], {"a": []})
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        for replacement in mutations(value[key]):
            changed = copy.copy(value)
            changed[key] = replacement
            yield changed

"""Build jobs that use a local volume, and find out why they are pending."""

from __future__ import annotations

from typing import Any

from scheduler.explain.placement import explain
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.types import ResolvedJob
from tests.support.scheduler.traced_world import TracedWorld

REMOVE = commands.RemoveVolume("default", "data")


def volume_job(name: str, *, read_only: bool = False, per_allocation: bool = False, **more: Any) -> ResolvedJob:
    volumes = [{"name": "v", "local": {"name": "data", "per_allocation": per_allocation}}]
    mounts = [{"name": "v", "mountPath": "/data", "readOnly": read_only}]
    return resolve_object({"name": name, "command": ["x"], "volumes": volumes, "volumeMounts": mounts, **more})


def reason(world: TracedWorld, name: str) -> str:
    return str(explain(world.state, f"default/{name}", world.now_ms).reason)

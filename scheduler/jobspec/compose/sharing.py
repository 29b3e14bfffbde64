"""Keep the services that share a local volume on one node."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from scheduler.jobspec.compose.project import Project, listed
from scheduler.jobspec.manifest import Json


class Group(NamedTuple):
    """Jobs that must run on one node, and the names of the volumes that tie them to it."""

    jobs: list[Json]
    volumes: list[str]


def sharing_groups(jobs: Iterable[Json]) -> list[Group]:
    """Group the jobs of a namespace that share volumes, directly or through other jobs."""
    groups: list[Group] = []
    for job in jobs:
        if names := list(_sharable(job)):
            joined = [group for group in groups if any(name in group.volumes for name in names)]
            groups = [group for group in groups if group not in joined]
            members = [member for group in joined for member in group.jobs]
            names += [name for group in joined for name in group.volumes]
            groups.append(Group([*members, job], sorted(set(names))))
    return groups


def share_volumes(project: Project) -> None:
    """Allow several writers where a volume has them, and say which services run on one node."""
    for jobs, volumes in sharing_groups(service.job for service in project.services.values()):
        shared = []
        for name in volumes:
            users = [job for job in jobs if name in _sharable(job)]
            writers = [job for job in users if _writes(job, name)]
            if _containers(users) > 1:
                shared.append(name)
            if _containers(writers) > 1:
                for job in writers:
                    _sharable(job)[name]["local"]["shared"] = True
        if not shared:
            continue
        # If a and b each share another volume with c, they must not bind these to different nodes before c is placed.
        # Listing a volume without mounting it is enough to follow it.
        for job in jobs:
            if shared[0] not in _sharable(job):
                job["volumes"].append({"name": "same-node", "local": {"name": shared[0]}})
        who = listed([job["name"] for job in jobs]) if len(jobs) > 1 else f"the replicas of {jobs[0]['name']}"
        what = f"the volume{'s' if len(shared) > 1 else ''} {listed(shared)}"
        project.bundle.warnings.append(f"{project.compose.label}: {who} share {what}, so they run on one node")


def _sharable(job: Json) -> dict[str, Json]:
    """Return the entries of a job's ``volumes`` that other allocations can use too, by the local volume's name."""
    local = (volume for volume in job.get("volumes", ()) if volume.get("local"))
    return {volume["local"]["name"]: volume for volume in local if not volume["local"].get("per_allocation")}


def _writes(job: Json, volume: str) -> bool:
    entry = _sharable(job)[volume]
    return any(mount["name"] == entry["name"] and not mount.get("readOnly") for mount in job["volumeMounts"])


def _containers(jobs: Iterable[Json]) -> int:
    return sum(job.get("replicas", 1) for job in jobs)

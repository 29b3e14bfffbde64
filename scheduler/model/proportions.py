"""Turn a job's percentages, such as `maxSurge: 25%`, into counts for a number of replicas."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.types import ResolvedJob


def scaled(job: ResolvedJob, replicas: int) -> ResolvedJob:
    """Return the job with this many replicas, and with its update limits and disruption budget computed for them.

    As in Kubernetes, percentages round up, except for the `maxUnavailable` of a service's update.
    """
    given, update, available_min = job.proportions, job.update, job.available_min
    if given.unavailable_max is not None:
        surge_max = _share(given.surge_max, replicas)
        unavailable_max = _share(given.unavailable_max, replicas, round_up=job.workload.kind == "system")
        update = replace(
            update,
            # at least 1 without surge, so that a rollout can progress
            unavailable_max=max(unavailable_max, 0 if surge_max else 1),
            surge_max=surge_max,
            # otherwise promotion would have nothing left to replace
            canary=min(given.canary, max(0, replicas - 1)),
        )
    if given.budget_available_min is not None:
        available_min = _share(given.budget_available_min, replicas)
    elif given.budget_unavailable_max is not None:
        available_min = max(0, replicas - _share(given.budget_unavailable_max, replicas))
    return replace(job, replicas=replicas, update=update, available_min=available_min)


def _share(limit: int | str, replicas: int, *, round_up: bool = True) -> int:
    return limit if isinstance(limit, int) else (replicas * int(limit[:-1]) + (99 if round_up else 0)) // 100

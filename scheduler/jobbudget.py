from __future__ import annotations

from scheduler.errors import JobFileError
from scheduler.jobspec import JobSpec


def resolve_budget(spec: JobSpec) -> int:
    """Return how many allocations must stay available, or 0 without a disruption budget.

    Percentages refer to the replica count and round up, as in a Kubernetes PodDisruptionBudget.

    Raises:
        JobFileError: The budget sets both or neither of its fields.
    """
    budget = spec.disruption_budget
    if budget is None:
        return 0
    min_available, max_unavailable = budget.min_available, budget.max_unavailable
    if (min_available is None) is (max_unavailable is None):
        fields = "neither minAvailable nor" if min_available is None else "both minAvailable and"
        raise JobFileError(
            f"disruptionBudget has {fields} maxUnavailable",
            hint="set one of them, such as minAvailable: 2 or maxUnavailable: 25%", field="disruptionBudget",
        )  # fmt: skip
    if min_available is not None:
        return _count_rounded_up(min_available, spec.replicas)
    return max(0, spec.replicas - _count_rounded_up(max_unavailable or 0, spec.replicas))


def _count_rounded_up(limit: int | str, replicas: int) -> int:
    return limit if isinstance(limit, int) else -(-replicas * int(limit[:-1]) // 100)

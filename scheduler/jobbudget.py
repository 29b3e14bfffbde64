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
    least, most = budget.min_available, budget.max_unavailable
    if (least is None) is (most is None):
        said = "neither minAvailable nor" if least is None else "both minAvailable and"
        raise JobFileError(
            f"disruptionBudget has {said} maxUnavailable",
            hint="set one of them, such as minAvailable: 2 or maxUnavailable: 25%", field="disruptionBudget",
        )  # fmt: skip
    if least is not None:
        return _amount(least, spec.replicas)
    return max(0, spec.replicas - _amount(most or 0, spec.replicas))


def _amount(limit: int | str, replicas: int) -> int:
    return limit if isinstance(limit, int) else -(-replicas * int(limit[:-1]) // 100)

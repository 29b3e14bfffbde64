from __future__ import annotations

from typing import Final

from scheduler.errors import JobFileError
from scheduler.jobspec import DEFAULT_MIN_READY_S, JobSpec, RollingUpdate, Strategy
from scheduler.model import AT_ONCE, UpdatePolicy

DEFAULT_PROGRESS_DEADLINE_S: Final = 600


def resolve_update(spec: JobSpec) -> UpdatePolicy:
    """Resolve the update strategy's units, defaults and percentages.

    Raises:
        JobFileError: A field would have no effect, or the progress deadline can never be met.
    """
    _check_strategy(spec)
    strategy = spec.strategy or Strategy()
    if spec.kind == "batch" or strategy.type == "Recreate":
        return AT_ONCE
    ready_s = DEFAULT_MIN_READY_S if spec.min_ready_seconds is None else spec.min_ready_seconds
    deadline_s = spec.progress_deadline_seconds or DEFAULT_PROGRESS_DEADLINE_S
    if deadline_s <= ready_s:
        raise JobFileError(
            f"progressDeadlineSeconds ({deadline_s}) must be greater than minReadySeconds ({ready_s})",
            hint="a rollout would always stall: allow for minReadySeconds plus the startup time",
            field="progressDeadlineSeconds",
        )  # fmt: skip
    return UpdatePolicy(
        unavailable_max=_count_rounded_down(strategy.rolling_update.max_unavailable, spec.replicas),
        ready_ms=ready_s * 1000,
        # otherwise promotion would have nothing left to replace
        canary=min(strategy.canary, max(0, spec.replicas - 1)),
        deadline_ms=deadline_s * 1000,
        auto_rollback=strategy.auto_rollback,
    )


def _count_rounded_down(limit: int | str, replicas: int) -> int:
    """Resolve a count or percentage, rounding down but to at least 1, so that a rollout can progress."""
    return limit if isinstance(limit, int) else max(1, replicas * int(limit[:-1]) // 100)


def _check_strategy(spec: JobSpec) -> None:
    fields = {
        "strategy": spec.strategy,
        "minReadySeconds": spec.min_ready_seconds,
        "progressDeadlineSeconds": spec.progress_deadline_seconds,
    }
    if spec.kind == "batch":
        for name, value in fields.items():
            if value is not None:
                raise JobFileError(
                    f"{name} has no meaning for a batch, which is always restarted as a whole",
                    hint="leave it out, or use kind: service", field=name,
                )  # fmt: skip
    strategy = spec.strategy or Strategy()
    rolling_only = {
        "canary": strategy.canary,
        "auto_rollback": strategy.auto_rollback,
        "rollingUpdate": strategy.rolling_update != RollingUpdate(),
    }
    for name, value in rolling_only.items():
        if value and strategy.type == "Recreate":
            raise JobFileError(
                f"strategy.{name} has no meaning with Recreate, which replaces everything at once",
                hint="use type: RollingUpdate", field=f"strategy.{name}",
            )  # fmt: skip

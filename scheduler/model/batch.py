"""The rules that decide how a batch job proceeds and ends. They follow the Job of Kubernetes (`batch/v1`)."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, field

from scheduler.model.containers.task import ACTIVE_DEADLINE_S_MAX

BACKOFF_LIMIT_MAX: Final = 2**31 - 1
RULES_MAX: Final = 20
INDEX_VARIABLE: Final = "JOB_COMPLETION_INDEX"
_RANGE: Final = "[0-9]{1,6}(-[0-9]{1,6})?"

Count = Annotated[int, Meta(ge=0, le=BACKOFF_LIMIT_MAX)]
PositiveCount = Annotated[int, Meta(ge=1, le=BACKOFF_LIMIT_MAX)]
TimeoutSeconds = Annotated[int, Meta(ge=1, le=ACTIVE_DEADLINE_S_MAX)]
Indexes = Annotated[
    str, Meta(pattern=rf"^{_RANGE}(,{_RANGE})*$(?!\n)", max_length=256, description="list of indexes, such as 0,2-4")
]
FailureAction = Literal["FailJob", "FailIndex", "Ignore", "Count"]


class _Fields(Struct, frozen=True, gc=False, forbid_unknown_fields=True, omit_defaults=True, rename="camel"):
    pass


class ExitCodes(_Fields, frozen=True):
    """Selects failed attempts by their exit code. Death by signal N has the code 128 + N."""

    operator: Literal["In", "NotIn"]
    """Whether the code must be among `values`. The code 0 never matches."""
    values: Annotated[tuple[Annotated[int, Meta(ge=0, le=255)], ...], Meta(min_length=1, max_length=255)]
    """The exit codes."""


class PodCondition(_Fields, frozen=True):
    """Selects attempts that the cluster ended."""

    type: Literal["DisruptionTarget"]
    """A preemption, an eviction by a taint, or the loss of the node."""


class FailureRule(_Fields, frozen=True):
    """What follows from one kind of failure. Set either `onExitCodes` or `onPodConditions`."""

    action: FailureAction
    """Fail the whole job, fail this index without a retry, retry without counting, or count the failure as usual."""
    on_exit_codes: ExitCodes | None = None
    """The exit codes that the rule applies to."""
    on_pod_conditions: Annotated[tuple[PodCondition, ...], Meta(max_length=RULES_MAX)] = ()
    """Only with the action `Ignore`, because disruptions never count as failures."""


class FailurePolicy(_Fields, frozen=True):
    """How a batch job treats failed attempts."""

    rules: Annotated[tuple[FailureRule, ...], Meta(max_length=RULES_MAX)]
    """The first rule that matches applies. Without a match, the failure is counted."""

    def action_for(self, exit_codes: Sequence[int]) -> FailureAction:
        """Return the action for a failed attempt, given the nonzero exit codes of its containers."""
        for rule in self.rules:
            codes = rule.on_exit_codes
            if codes and any((code in codes.values) == (codes.operator == "In") for code in exit_codes):
                return rule.action
        return "Count"


class SuccessRule(_Fields, frozen=True):
    """A set of successes that is enough for the whole job. Set at least one field."""

    succeeded_indexes: Indexes | None = None
    """The indexes that count, in ascending order, such as `0,2-4`. Default: all."""
    succeeded_count: PositiveCount | None = None
    """How many of these indexes must succeed. Default: all."""

    def ranges(self, replicas: int) -> list[range]:
        """Return the indexes that count in a job with this many replicas."""
        if self.succeeded_indexes is None:
            return [range(replicas)]
        bounds = (part.split("-") for part in self.succeeded_indexes.split(","))
        return [range(int(ends[0]), int(ends[-1]) + 1) for ends in bounds]


class SuccessPolicy(_Fields, frozen=True):
    """When an indexed job is complete although some indexes have not succeeded."""

    rules: Annotated[tuple[SuccessRule, ...], Meta(min_length=1, max_length=RULES_MAX)]
    """Once any rule is met, the job is complete and its other allocations are stopped."""


class BatchRules(Struct, frozen=True, gc=False, omit_defaults=True):
    """The fields of a job file that only batch jobs have, under the same names."""

    parallelism: PositiveCount | None = None
    work_queue: bool = False
    job_timeout_seconds: TimeoutSeconds | None = None
    backoff_limit_per_index: Count | None = field(default=None, name="backoffLimitPerIndex")
    max_failed_indexes: Count | None = field(default=None, name="maxFailedIndexes")
    pod_failure_policy: FailurePolicy | None = field(default=None, name="podFailurePolicy")
    success_policy: SuccessPolicy | None = field(default=None, name="successPolicy")

    @property
    def has_failure_rules(self) -> bool:
        """Whether the job decides about each failure separately, which needs a new attempt for each retry."""
        return self.backoff_limit_per_index is not None or self.pod_failure_policy is not None


NO_BATCH_RULES: Final = BatchRules()


class Outcome(StrEnum):
    """Why a rule ended a run of a batch job. The values are the reasons that Kubernetes gives."""

    FAILURE_POLICY = "PodFailurePolicy"
    BACKOFF_LIMIT = "BackoffLimitExceeded"
    TIMEOUT = "DeadlineExceeded"
    FAILED_INDEXES = "MaxFailedIndexesExceeded"
    SUCCESS_POLICY = "SuccessPolicy"
    QUEUE_DONE = "CompletionsReached"

    @property
    def is_success(self) -> bool:
        """Whether the job is complete, rather than failed."""
        return self in (Outcome.SUCCESS_POLICY, Outcome.QUEUE_DONE)

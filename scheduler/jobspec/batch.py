"""Resolve the fields that say in which order a job's allocations start, and when a batch job ends."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

import msgspec
from msgspec import UNSET

from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.batch import NO_BATCH_RULES, BatchRules, FailureRule, SuccessRule


def resolve_batch(spec: JobSpec) -> BatchRules:
    """Return the rules that say how many allocations of a batch job run at once, and when it succeeds or fails.

    A rule that could have no effect is an error, so that it is never ignored silently.

    Raises:
        JobFileError: A field needs another one, or conflicts with one.
    """
    rules = BatchRules(**{name: getattr(spec, name) for name in BatchRules.__struct_fields__})
    is_indexed = spec.completion_mode == "Indexed"
    # Encoding omits defaults, so these are the fields that were set, under their names in the job file.
    given = list(msgspec.to_builtins(rules))
    if rules == NO_BATCH_RULES and not is_indexed:
        return NO_BATCH_RULES
    if spec.kind != "batch":
        field = given[0] if given else "completionMode"
        raise _error(field, f"has no meaning for kind {spec.kind}, which never finishes", "use kind: batch")
    if given and spec.consistency == "available":
        raise _error(given[0], _NEEDS_QUORUM, "use consistency: strong")

    # These fields depend on each other as in a Kubernetes Job.
    for field in ("backoffLimitPerIndex", "successPolicy"):
        if field in given and not is_indexed:
            raise _error(field, "needs indexes", "add completionMode: Indexed")
    if rules.max_failed_indexes is not None and rules.backoff_limit_per_index is None:
        raise _error("maxFailedIndexes", "needs backoffLimitPerIndex", "add it, or use backoffLimit")
    # The workers of a queue are interchangeable, and `replicas` already says how many run at once.
    if rules.work_queue and (is_indexed or rules.parallelism or spec.gang):
        why = "cannot be used with indexes, parallelism or a gang"
        raise _error("work_queue", why, "set only replicas, to the number of workers")
    if rules.parallelism and (spec.gang or spec.deadline):
        why = "cannot be used with a gang or a deadline, which plan for all allocations at once"
        raise _error("parallelism", why, "leave one of them out")

    if rules.pod_failure_policy:
        for number, failure_rule in enumerate(rules.pod_failure_policy.rules):
            _check_failure_rule(failure_rule, f"podFailurePolicy.rules[{number}]", rules)
    if rules.success_policy:
        for number, success_rule in enumerate(rules.success_policy.rules):
            _check_success_rule(success_rule, f"successPolicy.rules[{number}]", spec.count)
    return rules


_NEEDS_QUORUM: Final = "conflicts with consistency: available, because only a quorum knows all allocations"


def _check_failure_rule(rule: FailureRule, field: str, rules: BatchRules) -> None:
    if (rule.on_exit_codes is None) == (not rule.on_pod_conditions):
        raise _error(field, "needs exactly one condition", "set onExitCodes or onPodConditions")
    if rule.on_pod_conditions and rule.action != "Ignore":
        why = f"cannot be {rule.action} for DisruptionTarget, because a disruption never counts as a failure"
        raise _error(f"{field}.action", why, "use Ignore, or remove the rule")
    if rule.action == "FailIndex" and rules.backoff_limit_per_index is None:
        raise _error(f"{field}.action", "FailIndex needs backoffLimitPerIndex", "add it, or use FailJob")
    if rule.on_exit_codes and rule.on_exit_codes.operator == "In" and 0 in rule.on_exit_codes.values:
        raise _error(f"{field}.onExitCodes.values", "contains 0, which is not a failure", "remove it")


def _check_success_rule(rule: SuccessRule, field: str, replicas: int) -> None:
    if rule == SuccessRule():
        raise _error(field, "is empty", "set succeededIndexes, succeededCount or both")
    ranges = rule.ranges(replicas)
    ascends = all(ranges) and all(first.stop <= second.start for first, second in pairwise(ranges))
    if rule.succeeded_indexes and (not ascends or ranges[-1].stop > replicas):
        why = f"must list indexes below {replicas} in ascending order"
        raise _error(f"{field}.succeededIndexes", why, "write a list such as 0,2-4")
    if (rule.succeeded_count or 0) > (count := sum(map(len, ranges))):
        raise _error(f"{field}.succeededCount", f"is more than the rule's {count} indexes", "lower it")


def resolve_order(spec: JobSpec) -> bool:
    """Return whether a service's allocations start in order.

    Raises:
        JobFileError: The job cannot start in order.
    """
    if spec.pod_management_policy == "Parallel":
        return False
    surges = spec.strategy is not None and spec.strategy.rolling_update.max_surge not in (UNSET, 0, "0%")
    if spec.kind != "service" or spec.gang or surges:
        why = "OrderedReady needs a service that is not a gang and has no maxSurge"
        raise _error("podManagementPolicy", why, "use Parallel; for a batch job, use parallelism: 1")
    if spec.consistency == "available":
        raise _error("podManagementPolicy", _NEEDS_QUORUM, "use consistency: strong")
    return True


def _error(field: str, problem: str, hint: str) -> JobFileError:
    return JobFileError(f"{field} {problem}", hint=hint, field=field)

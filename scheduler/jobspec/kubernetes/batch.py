"""Translate the spec of a Job: its completions, limits and policies."""

from __future__ import annotations

from scheduler.jobspec.manifest import Fields, Json


def translate_job(spec: Fields, pod: Fields, job: Json) -> None:
    """Add the fields of a Job's spec to `job`. `pod` is the spec of its template."""
    job["kind"] = "batch"
    _completions(spec, job)
    job |= spec.take("backoffLimit", "backoffLimitPerIndex", "maxFailedIndexes", "successPolicy")
    # A template without a policy is invalid in Kubernetes. Always is refused when the job is validated.
    if (policy := pod.get("restartPolicy", str, "OnFailure")) != "OnFailure":
        job["restartPolicy"] = policy
        if "backoffLimitPerIndex" not in job:  # in a job file, Never alone means no retry, as in a Pod
            job.setdefault("backoffLimit", spec.defaults.kubernetes.backoff_limit)
    for timeout_s in spec.take("activeDeadlineSeconds").values():
        job["job_timeout_seconds"] = timeout_s
    if rules := [_failure_rule(rule, pod) for rule in spec.child("podFailurePolicy").children("rules")]:
        job["podFailurePolicy"] = {"rules": rules}
    # A replacement always waits for the exit. TerminatingOrFailed only allows it to start earlier.
    if spec.get("podReplacementPolicy", str, "Failed") not in ("Failed", "TerminatingOrFailed"):
        spec.refuse("podReplacementPolicy", "must be Failed or TerminatingOrFailed")


def _completions(spec: Fields, job: Json) -> None:
    parallelism = spec.get("parallelism", int, 1)
    if parallelism < 1:
        spec.refuse("parallelism", "must be at least 1; a job cannot be paused")
    job["replicas"] = spec.get("completions", int, parallelism)
    if (mode := spec.get("completionMode", str, "NonIndexed")) != "NonIndexed":
        job["completionMode"] = mode
    if parallelism < job["replicas"]:
        job["parallelism"] = parallelism
    elif parallelism > 1 and spec.value.get("completions") is None:
        job["work_queue"] = True
        if mode == "Indexed":
            spec.refuse("completions", "is missing, but completionMode Indexed needs it")


def _failure_rule(rule: Fields, pod: Fields) -> Json:
    translated = rule.take("action")
    codes = rule.child("onExitCodes")
    if codes.value:
        translated["onExitCodes"] = codes.take("operator", "values")
    if name := codes.get("containerName", str, ""):
        containers = [*pod.get("containers", list, []), *pod.get("initContainers", list, [])]
        if [container.get("name") for container in containers if isinstance(container, dict)] != [name]:
            codes.refuse("containerName", "must name the pod's only container, because an attempt has one exit code")
    for condition in rule.children("onPodConditions"):
        if condition.get("status", str, "True") != "True":
            condition.refuse("status", "only True is supported")
        translated.setdefault("onPodConditions", []).append(condition.take("type"))
    return translated

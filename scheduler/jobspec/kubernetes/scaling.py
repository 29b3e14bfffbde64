"""Translate PodDisruptionBudgets and HorizontalPodAutoscalers, which become fields of the job that they select."""

from __future__ import annotations

from contextlib import suppress

from scheduler.jobspec.manifest import Fields, Json, select_jobs


def apply_budget(spec: Fields, namespace: str, jobs: list[Json]) -> Json | None:
    """Add a PodDisruptionBudget to the one job that it selects, and return that job."""
    budget = spec.take("minAvailable", "maxUnavailable")
    selected = select_jobs(jobs, namespace, spec.child("selector").get("matchLabels", dict, {}))
    if spec.value.get("selector") is None or len(selected) != 1:
        spec.refuse("selector", "must select exactly one of the workloads passed to the same command")
    elif "disruptionBudget" in selected[0]:
        spec.refuse("selector", "selects a workload that already has a budget")
    else:
        selected[0]["disruptionBudget"] = budget
        return selected[0]
    return None


def check_autoscaler_version(spec: Fields, version: str) -> None:
    """Refuse the fields of a HorizontalPodAutoscaler that only the other `version` has."""
    for key in ("metrics", "behavior") if version == "autoscaling/v1" else ("targetCPUUtilizationPercentage",):
        if spec.value.get(key) is not None:
            spec.refuse(key, f"is not a field of {version}")


def apply_autoscaler(spec: Fields, namespace: str, owned: list[tuple[str, Json]]) -> Json | None:
    """Add a HorizontalPodAutoscaler to its job, and return that job. `owned` has each job with its ``Kind/name``."""
    policy = spec.take("minReplicas", "maxReplicas", "behavior")
    metrics = [_autoscaler_metric(metric) for metric in spec.children("metrics")]
    if percent := spec.get("targetCPUUtilizationPercentage", int, 0):
        metrics.append({"name": "cpu", "averageUtilization": percent})
    behavior = policy.get("behavior")
    for direction, rules in behavior.items() if isinstance(behavior, dict) else ():
        if isinstance(rules, dict) and isinstance(text := rules.get("tolerance"), str):  # a quantity
            with suppress(ValueError):  # job validation reports it
                number = float(text[:-1]) / 1000 if text.endswith("m") else float(text)
                policy["behavior"] = policy["behavior"] | {direction: rules | {"tolerance": number}}
    target = spec.child("scaleTargetRef")
    target.take("apiVersion")
    wanted = f"{target.get('kind', str, '')}/{target.get('name', str, '')}"
    selected = select_jobs([job for owner, job in owned if owner == wanted], namespace, {})
    if len(selected) != 1:
        spec.refuse("scaleTargetRef", "must name one of the workloads passed to the same command")
    elif "autoscaling" in selected[0]:
        spec.refuse("scaleTargetRef", "names a workload that already has an autoscaler")
    else:
        job = selected[0]
        job["autoscaling"] = policy | ({"metrics": metrics} if metrics else {})
        counts = [policy.get("minReplicas", 1), job.get("replicas"), policy.get("maxReplicas")]
        if all(isinstance(count, int) for count in counts):
            job["replicas"] = sorted(counts)[1]  # Kubernetes moves it into the bounds too
        return job
    return None


def _autoscaler_metric(metric: Fields) -> Json:
    if (kind := metric.get("type", str, "")) != "Resource":
        metric.refuse("type", f"{kind[:40]} is not supported; in a job file, use the metric requests or concurrency")
        return {}
    resource = metric.child("resource")
    target = resource.child("target")
    target.take("type")  # it only says which of the other fields is set
    return resource.take("name") | target.take("averageUtilization", "averageValue")

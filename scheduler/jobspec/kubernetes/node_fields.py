"""Translate what a pod learns from its node: its names, its DNS settings and the downward API."""

from __future__ import annotations

from scheduler.jobspec.kubernetes.labels import UNKNOWN_LABELS
from scheduler.jobspec.manifest import Fields, Json

_SERVICE_ACCOUNT = {"fieldRef": {"fieldPath": "spec.serviceAccountName"}}


def translate_names(pod: Fields) -> Json:
    """Return the job's hostname, host aliases and DNS settings."""
    fields = {key: value for key, value in pod.take("hostname", "hostAliases", "dnsConfig").items() if value}
    policy = pod.get("dnsPolicy", str, "") or "ClusterFirst"
    on_host = pod.value.get("hostNetwork") is True
    if policy != "ClusterFirstWithHostNet" and (on_host or policy != "ClusterFirst"):  # otherwise it is the default
        fields["dnsPolicy"] = policy
    return fields


def translate_downward(source: Fields) -> Json:
    """Return the ``fieldRef`` or ``resourceFieldRef`` of a variable or a file."""
    translated: Json = {}
    if (field := source.child("fieldRef")).value:
        if field.get("apiVersion", str, "") not in ("", "v1"):
            field.refuse("apiVersion", "must be v1")
        if field.value.get("fieldPath") in [f"metadata.labels['{label}']" for label in UNKNOWN_LABELS]:
            field.refuse("fieldPath", "Skerry does not add this label; use metadata.uid or a label of your own")
        translated["fieldRef"] = field.take("fieldPath")
    if (resource := source.child("resourceFieldRef")).value:
        translated["resourceFieldRef"] = resource.take("containerName", "resource")
        divisor = str(resource.take("divisor").get("divisor", 0))
        if divisor != "0":  # which `kubectl get` prints for the default
            translated["resourceFieldRef"]["divisor"] = divisor
    return translated


def fill_in_service_account(pod: Fields, container: Json) -> None:
    """Replace references to the service account with its name. A job has no such field."""
    account = pod.value.get("serviceAccountName") or pod.value.get("serviceAccount") or "default"
    for name, value in container.get("env", {}).items():
        if value == _SERVICE_ACCOUNT:
            container["env"][name] = account

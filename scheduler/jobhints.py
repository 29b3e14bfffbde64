from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from typing import Final

import msgspec

from scheduler.errors import JobFileError
from scheduler.jobspec import (
    PREFERRED,
    REQUIRED,
    Affinity,
    DisruptionBudget,
    JobSpec,
    NodeAffinity,
    NodeTerms,
    Port,
    Requests,
    Resources,
    ResourceSet,
    RollingUpdate,
    Strategy,
    WorkloadAffinity,
)
from scheduler.model import (
    LabelSelector,
    PodAffinityTerm,
    NodeTerm,
    Requirement,
    SpreadConstraint,
    Toleration,
    WeightedPodAffinityTerm,
    WeightedNodeTerm,
)
from scheduler.timetable import SCHEDULE_HINT

_PATH: Final = re.compile(r" - at (?:`key` in )?`(?:key in )?\$?([^`]*)`$")
_UNKNOWN: Final = re.compile(r"Object contains unknown field `([^`]*)`")
_MISSING: Final = re.compile(r"Object missing required field `([^`]*)`")

HINTS: Final = {
    "name": "add a name of lowercase letters, digits and hyphens, such as: name: my-job",
    "namespaces": "write a list of names of lowercase letters, digits and hyphens",
    "namespace": "use lowercase letters, digits and hyphens, 63 at most",
    "pool": "name a pool of nodes (`skerry pool ls`), or use all",
    "kind": "use service (runs until stopped) or batch (runs until it has finished)",
    "command": 'add the program and its arguments as a list, such as: command: ["/bin/sleep", "60"]',
    "replicas": "use a whole number from 0 to 100000",
    "env": 'write names with text values, such as: env: {LEVEL: "3"}',
    "cpu": "write cores or millicores, such as 2, 0.5 or 250m",
    "memory": "write bytes with a suffix, such as 64Mi, 1Gi or 500M",
    "pids": "use a whole number from 1 to 4194304",
    "ephemeral-storage": "write bytes with a suffix, such as 10Gi",
    "ports": "write a list such as: ports: [{name: http, hostPort: 8080}]",
    "hostPort": "use a whole number from 1 to 65535",
    "containerPort": "use a whole number from 1 to 65535",
    "protocol": "use TCP (the default) or UDP",
    "network": "use host, none or bridge",
    "restartPolicy": "use Always, OnFailure or Never",
    "backoffLimit": "use a whole number from 0 to 1000",
    "terminationGracePeriodSeconds": "use whole seconds from 0 to 3600",
    "activeDeadlineSeconds": "use whole seconds from 1 to 31536000, or omit it for no limit",
    "on_disconnect": "use replace, keep or stop",
    "priority": "use a whole number from -1000000000 to 1000000000; higher is placed first",
    "preemptionPolicy": "use PreemptLowerPriority or Never",
    "nodeSelector": 'write labels that a node must have, such as: nodeSelector: {disk: "ssd"}',
    "tolerations": "write a list such as: tolerations: [{key: dedicated, value: db, effect: NoSchedule}]",
    "operator": "use Equal (the default), Exists, Gt or Lt",
    "effect": "use NoSchedule, PreferNoSchedule or NoExecute, or leave it out for all three",
    "tolerationSeconds": "use whole seconds from 1 to 1000000000; for none, leave the toleration out",
    "labels": 'write labels of the workloads, such as: labels: {app: "web"}',
    "affinity": "write nodeAffinity, podAffinity or podAntiAffinity, as in Kubernetes",
    "nodeAffinity": "write required… or preferredDuringSchedulingIgnoredDuringExecution, as in Kubernetes",
    "nodeSelectorTerms": "write terms such as: [{matchExpressions: [{key: disk, operator: In, values: [ssd]}]}]",
    "matchExpressions": "write a list such as: [{key: disk, operator: In, values: [ssd]}]",
    "values": 'write a list of label values, such as: values: ["ssd", "nvme"]',
    "weight": "use a whole number from 1 to 100",
    "topologyKey": "name the node label that identifies the domain, such as zone",
    "topologySpreadConstraints": "write a list: [{topologyKey: zone, labelSelector: {matchLabels: {app: web}}}]",
    "labelSelector": "write matchLabels or matchExpressions, such as: labelSelector: {matchLabels: {app: web}}",
    "maxSkew": "use a whole number from 1 to 1000000",
    "minDomains": "use a whole number from 1 to 1000000",
    "whenUnsatisfiable": "use DoNotSchedule (the default) or ScheduleAnyway",
    "resources": "write requests and limits, such as: resources: {requests: {cpu: 250m, memory: 64Mi}}",
    "requests": "write amounts such as: requests: {cpu: 250m, memory: 64Mi, pids: 64, gpu: 0.5}",
    "limits": "write amounts such as: limits: {cpu: 250m, memory: 64Mi, pids: 64}",
    "strategy": "write how it is updated, such as: strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}",
    "type": "use RollingUpdate (the default) or Recreate",
    "rollingUpdate": "write rollingUpdate: {maxUnavailable: 1}",
    "maxUnavailable": "use a whole number, or a percentage such as 25%",
    "minAvailable": "use a whole number, or a percentage such as 75%",
    "disruptionBudget": "write how many must stay available, such as: disruptionBudget: {minAvailable: 2}",
    "canary": "use the number of allocations that are replaced first, then wait for `skerry job promote`",
    "auto_rollback": "use true or false",
    "minReadySeconds": "use whole seconds from 0 to 3600",
    "progressDeadlineSeconds": "use whole seconds from 1 to 86400",
    "schedule": SCHEDULE_HINT,
    "timeZone": "name a zone of the tz database, such as Europe/Zurich; UTC is the default",
    "schedulerName": "name a profile, such as binpack; `skerry scheduler show` lists them",
    "concurrencyPolicy": "use Forbid (the default: skip a run while the previous one is active) or Replace",
}

_LABEL_KEYS_HINT: Final = (
    "all allocations of a job have its labels, whatever their revision: write them into labelSelector"
)

ALIASES: Final = {
    "image": "Skerry runs programs of the node, not images: use command",
    "args": "put the arguments into command",
    "limit": "it is called limits",
    "request": "it is called requests",
    "networkMode": "it is called network",
    "hostNetwork": 'write network: "host"',
    "port": "it is called hostPort",
    "priorityClassName": "there are no classes: write the number as priority",
    "node_pool": "it is called pool",
    "nodeName": 'use nodeSelector: {"skerry/node": "a1"}',
    "timeout": "it is called activeDeadlineSeconds",
    "maxSurge": "an allocation is replaced only after it has exited, so there is no surge: use maxUnavailable",
    "update": "it is called strategy",
    "updateStrategy": "it is called strategy",
    "podDisruptionBudget": "it is called disruptionBudget",
    "autoRollback": "it is called auto_rollback",
    "cron": "it is called schedule",
    "successfulJobsHistoryLimit": "each allocation keeps its newest attempt; runs do not create separate jobs",
    "startingDeadlineSeconds": "a missed run is started once, as soon as possible",
    "nvidia.com/gpu": "it is called gpu, under requests",
    "gpu": "GPUs can only be requested, not limited: write gpu under resources.requests",
    "ephemeral-storage": "storage can only be requested, not limited: write it under resources.requests",
    "storage": "it is called ephemeral-storage, under resources.requests",
    "initContainers": "an allocation runs one program: prepare in its command, and request what its largest step needs",
    "overhead": "an allocation runs one program, without a sandbox of its own to pay for: add it to requests",
    "containers": "an allocation runs one program: write command, env, resources and ports in the job itself",
    "template": "there is no template: put its fields in the job itself",
    "spec": "put its fields in the job itself",
    "completions": "each replica of a batch runs to completion once: it is called replicas",
    "parallelism": "all replicas run at once, as far as capacity allows",
    "matchLabelKeys": _LABEL_KEYS_HINT,
    "mismatchLabelKeys": _LABEL_KEYS_HINT,
}


def _fields(kind: type[msgspec.Struct]) -> list[str]:
    return [field.encode_name for field in msgspec.structs.fields(kind) if field.encode_name != "/"]


_FIELDS_BY_LAST: Final = {
    "": _fields(JobSpec),
    "resources": _fields(Resources),
    "requests": _fields(Requests),
    "limits": _fields(ResourceSet),
    "ports": _fields(Port),
    "strategy": _fields(Strategy),
    "rollingUpdate": _fields(RollingUpdate),
    "disruptionBudget": _fields(DisruptionBudget),
    "tolerations": _fields(Toleration),
    "affinity": _fields(Affinity),
    "nodeAffinity": _fields(NodeAffinity),
    "podAffinity": _fields(WorkloadAffinity),
    "podAntiAffinity": _fields(WorkloadAffinity),
    "nodeSelectorTerms": _fields(NodeTerm),
    "preference": _fields(NodeTerm),
    "matchExpressions": _fields(Requirement),
    "matchFields": _fields(Requirement),
    "labelSelector": _fields(LabelSelector),
    "namespaceSelector": _fields(LabelSelector),
    "podAffinityTerm": _fields(PodAffinityTerm),
    "topologySpreadConstraints": _fields(SpreadConstraint),
    f"nodeAffinity.{REQUIRED}": _fields(NodeTerms),
    f"nodeAffinity.{PREFERRED}": _fields(WeightedNodeTerm),
    f"podAffinity.{REQUIRED}": _fields(PodAffinityTerm),
    f"podAffinity.{PREFERRED}": _fields(WeightedPodAffinityTerm),
    f"podAntiAffinity.{REQUIRED}": _fields(PodAffinityTerm),
    f"podAntiAffinity.{PREFERRED}": _fields(WeightedPodAffinityTerm),
}
"""The known fields of each object, keyed by the last segment of its path, or the last two if that is ambiguous."""


def validation_error(message: str, value: object) -> JobFileError:
    """Convert a msgspec validation message to an error with field path and hint."""
    where = _PATH.search(message)
    text = message[: where.start()] if where else message
    path = where.group(1).lstrip(".") if where else ""
    if unknown := _UNKNOWN.match(text):
        field = unknown.group(1)
        full = f"{path}.{field}" if path else field
        return JobFileError(f"{full} is not a job field", hint=_unknown_field_hint(field, path), field=full)
    if missing := _MISSING.match(text):
        field = missing.group(1)
        full = f"{path}.{field}" if path else field
        return JobFileError(f"{full} is missing", hint=HINTS.get(field, "add it"), field=full)
    if path.endswith("[...]"):
        path = _resolve_key(path, value)
    problem = text[0].lower() + text[1:].replace("`", "")
    return JobFileError(f"{path or 'the job'}: {problem}", hint=_hint(path), field=path)


def _last(path: str, count: int = 1) -> str:
    return ".".join(re.sub(r"\[[^\]]*\]", "", path).split(".")[-count:])


def _unknown_field_hint(field: str, path: str) -> str:
    known = _FIELDS_BY_LAST.get(_last(path), []) or _FIELDS_BY_LAST.get(_last(path, 2), [])
    folded = {name.lower().replace("_", ""): name for name in known}
    if "/" in field and _last(path) == "limits":
        return "extended resources can only be requested, not limited: write it under resources.requests"
    if field in ALIASES:
        return ALIASES[field]
    close = difflib.get_close_matches(field.lower().replace("_", "")[:64], list(folded), n=1, cutoff=0.6)
    if close:
        return f"did you mean {folded[close[0]]}?"
    elsewhere = [owner for owner, names in _FIELDS_BY_LAST.items() if field in names]
    if elsewhere:
        return f"{field} belongs " + (f"under {elsewhere[0]}" if elsewhere[0] else "to the job itself")
    named = ", and extended resources such as example.com/fpga" if _last(path) == "requests" else ""
    return f"known fields here: {', '.join(known)}{named}"


def _hint(path: str) -> str:
    parts = re.sub(r"\[[^\]]*\]", "", path).split(".")
    if parts[-1] == "operator" and parts[0] != "tolerations":
        return "use In, NotIn, Exists or DoesNotExist; for nodes also Gt or Lt"
    for part in reversed(parts):
        if part in HINTS:
            return HINTS[part]
    return "see the job file reference"


def _resolve_key(path: str, value: object) -> str:
    """Replace msgspec's ``[...]`` in a path with the key of the invalid mapping value."""
    owner = path[: -len("[...]")]
    mapping = value.get(owner) if isinstance(value, Mapping) else None
    if isinstance(mapping, Mapping):
        for key, inner in mapping.items():
            if not isinstance(inner, str) or len(inner) > 32_768:
                return f"{owner}.{key}"
    return owner

"""Parse TOML, YAML or JSON job files into plain data, and turn schema errors into messages with hints.

The parser rejects oversized files, duplicate keys, YAML aliases and tags, NUL characters and deep nesting.
"""

from __future__ import annotations

import difflib
import json
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, Final

import msgspec
import yaml
from msgspec import inspect as types

from scheduler.errors import JobFileError
from scheduler.jobspec.cron import SCHEDULE_HINT
from scheduler.jobspec.schema import (
    JobSpec,
)
from scheduler.jobspec.timing import TIMING_HINTS
from scheduler.model.containers.task import EnvSource, Task, Text
from scheduler.model.limits import JOB_FILE_BYTES_MAX
from scheduler.model.types import (
    LabelValue,
)

_PATH: Final = re.compile(r" - at (?:`key` in )?`(?:key in )?\$?([^`]*)`$")
_UNKNOWN: Final = re.compile(r"Object contains unknown field `([^`]*)`")
_MISSING: Final = re.compile(r"Object missing required field `([^`]*)`")

_TASK_SCHEMAS: Final = msgspec.json.schema(Task)["$defs"]["Task"]["properties"]
HINTS: Final = {
    **{
        name: f"use {form['description']}"
        for name, schema in _TASK_SCHEMAS.items()
        for form in (schema, *schema.get("anyOf", ()))
        if "description" in form
    },
    "name": "add a name of lowercase letters, digits and hyphens, such as: name: my-job",
    "namespaces": "write a list of names of lowercase letters, digits and hyphens",
    "namespace": "use lowercase letters, digits and hyphens, 63 at most",
    "pool": "name a pool of nodes (`skerry pool ls`), or use all",
    "kind": "use service (runs until stopped), batch (runs until it has finished) or system (runs on every node)",
    "command": 'add the program and its arguments as a list, such as: command: ["/bin/sleep", "60"]',
    "replicas": "use a whole number from 0 to 100000",
    "autoscaling": "write, for example: autoscaling: {maxReplicas: 10, metrics: [{name: cpu, averageUtilization: 70}]}",
    "minReplicas": "use a whole number from 0 to 10000",
    "maxReplicas": "set the upper bound, a whole number from 1 to 10000",
    "metrics": "write a list such as [{name: requests, averageValue: 50}]; names: cpu, memory, requests, concurrency",
    "policies": "write a list such as [{type: Pods, value: 4, periodSeconds: 15}]; the type is Pods or Percent",
    "behavior": "write, for example: behavior: {scaleDown: {stabilizationWindowSeconds: 60}}",
    "predictive": "write, for example: predictive: {stepSeconds: 300, leadSeconds: 120}",
    "env": 'write names with text values or sources, such as: env: {LEVEL: "3", P: {secretKeyRef: {name: a, key: b}}}',
    "envFrom": "write a list, such as: envFrom: [{secretRef: {name: db}}, {configMapRef: {name: settings}}]",
    "cpu": "write cores or millicores, such as 2, 0.5 or 250m",
    "memory": "write bytes with a suffix, such as 64Mi, 1Gi or 500M",
    "pids": "use a whole number from 1 to 4194304",
    "ephemeral-storage": "write bytes with a suffix, such as 10Gi",
    "ports": "write a list such as: ports: [{name: http, containerPort: 8080}]",
    "ingress": "write a list such as: ingress: [{namespace: shop, labels: {app: web}, ports: [6379]}]",
    "egress": "write a list such as: egress: [{labels: {app: db}, ports: [5432]}, {cidr: 192.0.2.0/24}]",
    "allowed_hosts": "write a list such as [api.example.com, 'http://192.0.2.1:8080'], without users or IPv6 addresses",
    "cidr": "write an IPv4 range, such as 192.0.2.0/24",
    "except": "write IPv4 ranges within cidr, such as: except: [192.0.2.128/25]",
    "subdomain": "name a service, with lowercase letters, digits and hyphens",
    "hostPort": "use a whole number from 1 to 60999; higher ports are assigned dynamically",
    "containerPort": "use a whole number from 1 to 65535",
    "protocol": "use TCP (the default) or UDP",
    "network": "use host, none or bridge",
    "restartPolicy": "use Always, OnFailure or Never",
    "backoffLimit": "use a whole number from 0 to 2147483647",
    "backoffLimitPerIndex": "use a whole number from 0 to 2147483647",
    "maxFailedIndexes": "use a whole number from 0 to 2147483647",
    "parallelism": "use a whole number from 1, or omit it to run all replicas at once",
    "completionMode": "use NonIndexed (the default) or Indexed",
    "work_queue": "use true or false",
    "keep_replicas": "use true or false",
    "job_timeout_seconds": "use whole seconds from 1 to 31536000, or omit it for no limit",
    "podFailurePolicy": "write rules such as: rules: [{action: FailJob, onExitCodes: {operator: In, values: [42]}}]",
    "successPolicy": 'write rules such as: rules: [{succeededIndexes: "0,2-4", succeededCount: 1}]',
    "podManagementPolicy": "use Parallel (the default) or OrderedReady",
    "terminationGracePeriodSeconds": "use whole seconds from 0 to 3600",
    "activeDeadlineSeconds": "use whole seconds from 1 to 31536000, or omit it for no limit",
    "kubernetes_kind": "use Pod, StatefulSet, ReplicaSet or ReplicationController, or leave it out",
    "consistency": "use strong or available",
    "on_disconnect": "use replace, keep or stop",
    "priority": "use a whole number from -1000000000 to 1000000000; higher is placed first",
    "preemptionPolicy": "use PreemptLowerPriority or Never",
    "nodeSelector": 'write labels that a node must have, such as: nodeSelector: {disk: "ssd"}',
    "tolerations": "write a list such as: tolerations: [{key: dedicated, value: db, effect: NoSchedule}]",
    "operator": "use Equal (the default), Exists, Gt or Lt",
    "effect": "use NoSchedule, PreferNoSchedule or NoExecute, or leave it out for all three",
    "tolerationSeconds": "use whole seconds from 1 to 1000000000; for none, leave the toleration out",
    "labels": 'write labels of the workloads, such as: labels: {app: "web"}',
    "annotations": 'write keys with text values, such as: annotations: {checksum/config: "9f86d0"}',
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
    "io": "write rates per second, such as: io: {readBps: 100Mi, writeBps: 50Mi, readIops: 1000, writeIops: 500}",
    "strategy": "write how it is updated, such as: strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}",
    "strategy.type": "use RollingUpdate (the default), Recreate or OnDelete",
    "onPodConditions": "the only condition is DisruptionTarget",
    "mountPath": "write an absolute path, such as /data",
    "rollingUpdate": "write rollingUpdate: {maxUnavailable: 1}",
    "maxUnavailable": "use a whole number, or a percentage such as 25%",
    "maxSurge": "use a whole number, or a percentage such as 25%",
    "startupProbe": "write one check, such as: startupProbe: {tcpSocket: {port: 5432}, failureThreshold: 30}",
    "readinessProbe": "write one check, such as: readinessProbe: {httpGet: {path: /healthz, port: 8080}}",
    "livenessProbe": "write one check, such as: livenessProbe: {exec: {command: [redis-cli, ping]}}",
    "lifecycle": "write a postStart or preStop hook, such as: lifecycle: {preStop: {sleep: {seconds: 3}}}",
    "shutdown_delay_seconds": "use whole seconds from 0 to 3600",
    "minAvailable": "use a whole number, or a percentage such as 75%",
    "disruptionBudget": "write how many must stay available, such as: disruptionBudget: {minAvailable: 2}",
    "canary": "use the number of allocations that are replaced first, then wait for `skerry job promote`",
    "auto_rollback": "use true or false",
    "minReadySeconds": "use whole seconds from 0 to 3600",
    "progressDeadlineSeconds": "use whole seconds from 1 to 86400",
    "placement": "write, for example: placement: {weights: {latency: 100, cost: 50}, clients: {europe: 1}}",
    **TIMING_HINTS,
    "schedule": SCHEDULE_HINT,
    "timeZone": "name a zone of the tz database, such as Europe/Zurich; UTC is the default",
    "schedulerName": "name a profile, such as binpack; `skerry scheduler show` lists them",
    "concurrencyPolicy": "use Forbid (the default: skip a run while the previous one is active), Replace or Allow",
    "suspend": "use true or false",
}

_LABEL_KEYS_HINT: Final = (
    "all allocations of a job have its labels, whatever their revision: write them into labelSelector"
)

ALIASES: Final = {
    "limit": "it is called limits",
    "request": "it is called requests",
    "networkMode": "it is called network",
    "hostNetwork": 'write network: "host"',
    "port": "it is called containerPort",
    "priorityClassName": "there are no classes: write the number as priority",
    "node_pool": "it is called pool",
    "nodeName": 'use nodeSelector: {"skerry/node": "a1"}',
    "timeout": "it is called activeDeadlineSeconds",
    "valueFrom": "leave that level out, such as: env: {P: {secretKeyRef: {name: a, key: b}}}",
    "environment": "it is called env",
    "shutdown_delay": "it is called shutdown_delay_seconds",
    "update": "it is called strategy",
    "updateStrategy": "it is called strategy",
    "podDisruptionBudget": "it is called disruptionBudget",
    "autoRollback": "it is called auto_rollback",
    "cron": "it is called schedule",
    "successfulJobsHistoryLimit": "each allocation keeps its newest attempt; runs do not create separate jobs",
    "startingDeadlineSeconds": "a missed run is started once, as soon as possible",
    "nvidia.com/gpu": "it is called gpu, under requests",
    "gpu": "GPUs can only be requested, not limited: write gpu under resources.requests",
    "storage": "it is called ephemeral-storage, under resources.requests",
    "overhead": "Skerry adds the memory of a microVM itself; add any other overhead to requests",
    "template": "there is no template: put its fields in the job itself",
    "spec": "put its fields in the job itself",
    "completions": "each replica of a batch runs to completion once: it is called replicas",
    "matchLabelKeys": _LABEL_KEYS_HINT,
    "mismatchLabelKeys": _LABEL_KEYS_HINT,
}


def _fields_by_path(kind: types.Type, path: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the known fields of every object in a type, with its path without indexes and keys."""
    match kind:
        case types.StructType(fields=fields):
            yield path, [field.encode_name for field in fields if field.encode_name != "/"]
            for field in fields:
                yield from _fields_by_path(field.type, f"{path}.{field.encode_name}".lstrip("."))
        case types.UnionType(types=several):
            for alternative in several:
                yield from _fields_by_path(alternative, path)
        case types.Metadata(type=inner) | types.CollectionType(item_type=inner) | types.DictType(value_type=inner):
            yield from _fields_by_path(inner, path)


@cache
def _known_fields() -> dict[str, list[str]]:
    return dict(_fields_by_path(types.type_info(JobSpec), ""))


def validation_error(message: str, value: object) -> JobFileError:
    """Convert a msgspec validation message to an error with field path and hint."""
    where = _PATH.search(message)
    text = message[: where.start()] if where else message
    path = where.group(1).lstrip(".") if where else ""
    shown = _name_variable(path, value)
    if unknown := _UNKNOWN.match(text):
        field = unknown.group(1)
        full = f"{shown}.{field}" if path else field
        hint = _unknown_field_hint(field, path)
        if isinstance(value, dict) and any(key in value for key in ("at", "system", "lesson")):
            hint = "this looks like a chaos scenario; run it with `skerry chaos run FILE`"
        return JobFileError(f"{full} is not a job field", hint=hint, field=full)
    if missing := _MISSING.match(text):
        field = missing.group(1)
        full = f"{shown}.{field}" if path else field
        hint = _hint(full) if path.startswith("autoscaling") else HINTS.get(field, "add it")
        return JobFileError(f"{full} is missing", hint=hint, field=full)
    shown = shown.removesuffix("[...]")
    problem = text[0].lower() + text[1:].replace("`", "")
    return JobFileError(f"{shown or 'the job'}: {problem}", hint=_hint(path), field=shown)


def _unknown_field_hint(field: str, path: str) -> str:
    path = re.sub(r"\[[^\]]*\]", "", path)
    known = _known_fields().get(path, [])
    folded = {name.lower().replace("_", ""): name for name in known}
    if "/" in field and path == "resources.limits":
        return "extended resources can only be requested, not limited: write it under resources.requests"
    if path == "autoscaling.metrics" and field in ("type", "resource", "target", "pods", "object", "external"):
        return "metrics are shorter than in Kubernetes: write [{name: cpu, averageUtilization: 70}]"
    children = [name for name in known if field in _known_fields().get(f"{path}.{name}", ())]
    if path and children:
        return f"{field} belongs under {' or '.join(children)}"
    if field in ALIASES:
        return ALIASES[field]
    close = difflib.get_close_matches(field.lower().replace("_", "")[:64], list(folded), n=1, cutoff=0.6)
    if close:
        return f"did you mean {folded[close[0]]}?"
    elsewhere = [owner for owner, names in _known_fields().items() if field in names]
    if elsewhere:
        nearest = min(elsewhere, key=lambda owner: (not owner.startswith(path), owner.count(".")))
        return f"{field} belongs " + (f"under {nearest.rpartition('.')[2]}" if nearest else "to the job itself")
    named = ", and extended resources such as example.com/fpga" if path == "resources.requests" else ""
    return f"known fields here: {', '.join(known)}{named}"


def _hint(path: str) -> str:
    parts = re.sub(r"\[[^\]]*\]", "", path).split(".")
    if parts[-1] == "operator" and parts[0] != "tolerations":
        return "use In, NotIn, Exists or DoesNotExist; for nodes also Gt or Lt"
    if parts[0] == "autoscaling" and parts[-1] == "name":  # not the job's name
        parts.pop()
    if parts[0] in ("ingress", "egress") and parts[-1] == "ports":
        return "write numbers, ranges or port names, such as: ports: [80, 53/UDP, 8000-8100, http]"
    for end in range(len(parts), 0, -1):
        for key in (".".join(parts[:end]), parts[end - 1]):
            if key in HINTS:
                return HINTS[key]
    return "see docs/reference/job.md"


def _name_variable(path: str, job: Any) -> str:
    """Replace msgspec's ``[...]`` in a path with the key of the first invalid variable or label."""
    found = re.match(r"(?:(initContainers|containers)\[(\d+)\]\.)?(\w+)\[\.\.\.\]", path)
    if found is None:
        return path
    value_type = {"env": Text | EnvSource, "annotations": Text}.get(found[3], LabelValue)
    owner = job[found[1]][int(found[2])] if found[1] else job
    for key, inner in owner[found[3]].items():
        try:
            msgspec.convert(inner, value_type)
        except msgspec.ValidationError:
            return path.replace("[...]", f".{key[:80]}", 1)
    return path


FORMATS: Final = ("toml", "yaml", "json")
_EXTENSIONS: Final = {".toml": "toml", ".yaml": "yaml", ".yml": "yaml", ".json": "json"}
DEPTH_MAX: Final = 32
_INTEGER_BITS_MAX: Final = 1024
"""Far above the limit of any field. Python refuses to format much larger integers, even for an error message."""
_PLAIN: Final = ("null", "bool", "int", "float", "str", "seq")
"""The YAML types accepted besides mappings: the types that TOML and JSON also have."""
_NOMAD_HCL: Final = re.compile(r'^job[ \t]+"[^"\n]*"[ \t]*\{', re.M)


def parse_text(text: str | bytes, *, name: str | None = None, format: str | None = None) -> dict[str, Any]:
    """Parse a file that holds one job. See `parse_documents`."""
    documents = parse_documents(text, name=name, format=format)
    for document in documents:
        reject_foreign(document)
    if len(documents) > 1:
        raise JobFileError(
            f"expected one job, but the file has {len(documents)} YAML documents",
            hint="put each job in its own file, or submit them together with `skerry run`",
            field="",
        )
    return documents[0]


def parse_documents(text: str | bytes, *, name: str | None = None, format: str | None = None) -> list[dict[str, Any]]:
    """Parse a file into one mapping, or one for each non-empty YAML document.

    Args:
        text: The file's contents, at most `JOB_FILE_BYTES_MAX` bytes of UTF-8.
        name: The file name. Its extension selects the format.
        format: ``toml``, ``yaml`` or ``json``, overriding the extension. With neither, the format is detected.

    Raises:
        JobFileError: The format is unknown, or the text is too long, malformed or not a mapping.
    """
    plain = _decoded(text)
    try:
        return _parse(plain, name, format)
    except JobFileError:
        if _NOMAD_HCL.search(plain):
            raise _foreign("a Nomad job") from None
        raise


def _parse(plain: str, name: str | None, format: str | None) -> list[dict[str, Any]]:
    chosen = _detect_format(plain) if name is None and format is None else _format(name, format)
    loaders: dict[str, Callable[[str], Any]] = {"toml": tomllib.loads, "yaml": _load_yaml, "json": _load_json}
    try:
        loaded = loaders[chosen](plain)
        documents = (loaded or [None]) if chosen == "yaml" else [loaded]
    except JobFileError:
        raise
    except RecursionError:
        raise _too_deep("") from None
    except (ValueError, LookupError, yaml.YAMLError) as error:  # PyYAML raises KeyError for `!!bool x`
        raise JobFileError(
            f"this is not valid {chosen.upper()}: {_one_line(error)}",
            hint=f"fix the {chosen.upper()}, or use the matching file extension: {', '.join(_EXTENSIONS)}",
            field="",
        ) from None
    for document in documents:
        if not isinstance(document, dict):
            raise JobFileError(
                f"a job file holds fields with values, this one holds {_kind(document)}",
                hint="begin with: name: my-job",
                field="",
            )
        check_plain(document)
    return documents


def reject_foreign(document: object) -> None:
    """Raise JobFileError if the document is a Kubernetes manifest, a Compose file, a Nomad job or a route."""
    if not isinstance(document, Mapping) or "command" in document:
        return
    if "apiVersion" in document:
        raise JobFileError(
            "this looks like a Kubernetes manifest, not a Skerry job",
            hint="submit it with `skerry run`, or translate it with `skerry convert`",
            field="",
        )
    if "backends" in document:
        raise JobFileError("this looks like a route, not a job", hint="apply it with `skerry route apply`", field="")
    if "services" in document:
        raise JobFileError(
            "this looks like a Compose file, not a Skerry job",
            hint="submit it with `skerry run`, or translate it with `skerry convert`",
            field="",
        )
    if "Job" in document or "TaskGroups" in document:
        raise _foreign("a Nomad job")


def _foreign(what: str) -> JobFileError:
    return JobFileError(
        f"this looks like {what}, not a Skerry job",
        hint='to convert it, see "Coming from Nomad" in docs/guides/jobs.md',
        field="",
    )


def check_plain(value: object, path: str = "", depth: int = 0) -> None:
    """Reject non-string keys, NUL characters, huge integers and deep nesting.

    Raises:
        JobFileError: With the path of the first violation.
    """
    if depth > DEPTH_MAX:
        raise _too_deep(path)
    if isinstance(value, str):
        _check_text(value, path)
    elif isinstance(value, int) and value.bit_length() > _INTEGER_BITS_MAX:
        raise JobFileError(f"{path}: the number is too large", hint="see Limits in docs/guides/jobs.md", field=path)
    elif isinstance(value, dict):
        for key, inner in value.items():
            if not isinstance(key, str):
                raise JobFileError(f"the key {key!r} is not a string", hint=f'write it in quotes: "{key}"', field=path)
            _check_text(key, path)
            check_plain(inner, f"{path}.{key}" if path else key, depth + 1)
    elif isinstance(value, list | tuple):
        for position, inner in enumerate(value):
            check_plain(inner, f"{path}[{position}]", depth + 1)


def _check_text(text: str, path: str) -> None:
    if "\0" in text:
        raise JobFileError("a NUL character cannot be passed to a program", hint="remove it", field=path)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise JobFileError("the text contains an unpaired surrogate", hint="write valid Unicode", field=path) from None


def _format(name: str | None, format: str | None) -> str:
    if format is not None:
        if format.lower() in FORMATS:
            return format.lower()
        raise JobFileError(f"{format!r} is not a job file format", hint=f"use one of: {', '.join(FORMATS)}", field="")
    for extension, known in _EXTENSIONS.items():
        if name is not None and name.lower().endswith(extension):
            return known
    raise JobFileError(
        f"the extension of {name!r} is not a known format",
        hint=f"use one of {', '.join(_EXTENSIONS)}",
        field="",
    )


def _detect_format(text: str) -> str:
    """Detect the format from the first significant line: ``key =`` is TOML, anything else YAML, which includes JSON."""
    lines = (line for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#"))
    return "toml" if "=" in next(lines, "").partition(":")[0] else "yaml"


def _decoded(text: str | bytes) -> str:
    size = len(text.encode("utf-8", "surrogatepass")) if isinstance(text, str) else len(text)
    if size > JOB_FILE_BYTES_MAX:
        raise JobFileError(
            f"the job file has {size} bytes, more than {JOB_FILE_BYTES_MAX}",
            hint="keep data out of the job file; let the command read it from elsewhere",
            field="",
        )
    if isinstance(text, str):
        return text
    try:
        return text.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise JobFileError(
            f"the job file is not UTF-8 at byte {error.start}", hint="save it as UTF-8", field=""
        ) from None


def _load_json(text: str) -> Any:
    return json.loads(text, object_pairs_hook=_pairs, parse_constant=_reject_constant)


def _pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    mapping: dict[str, Any] = {}
    for key, value in pairs:
        if key in mapping:
            raise _duplicate_key(key)
        mapping[key] = value
    return mapping


def _reject_constant(name: str) -> Any:
    raise ValueError(f"{name} is not a JSON number")


class _Loader(yaml.SafeLoader):
    """A safe YAML loader without aliases, merges and duplicate keys. Dates stay strings."""

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        """Reject an alias before it is expanded."""
        if self.check_event(yaml.AliasEvent):
            event = self.get_event()  # type: ignore[no-untyped-call]
            raise JobFileError(
                f"line {event.start_mark.line + 1} uses a YAML alias",
                hint="write the value out; aliases are not supported, because they can expand exponentially",
                field="",
            )
        return super().compose_node(parent, index)


def _mapping(loader: _Loader, node: yaml.MappingNode) -> dict[Any, Any]:
    mapping: dict[Any, Any] = {}
    for key_node, value_node in node.value:
        key = loader.construct_object(key_node, deep=True)
        if not isinstance(key, str):
            raise JobFileError(
                f"line {key_node.start_mark.line + 1}: the key {_quote(key)} is not a string",
                hint="put keys in quotes",
                field="",
            )
        if key in mapping:
            raise _duplicate_key(key)
        mapping[key] = loader.construct_object(value_node, deep=True)
    return mapping


_Loader.yaml_constructors = {
    **{f"tag:yaml.org,2002:{plain}": getattr(yaml.SafeLoader, f"construct_yaml_{plain}") for plain in _PLAIN},
    "tag:yaml.org,2002:map": _mapping,
    None: yaml.SafeLoader.construct_undefined,
}
_Loader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag != "tag:yaml.org,2002:timestamp"]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def _load_yaml(text: str) -> list[Any]:
    loader = _Loader(text)
    try:
        documents = []
        while loader.check_data():  # type: ignore[no-untyped-call]
            if (document := loader.get_data()) is not None:
                documents.append(document)
    except yaml.constructor.ConstructorError as error:
        line = error.problem_mark.line + 1 if error.problem_mark is not None else 0
        raise JobFileError(
            f"line {line} of this YAML uses a tag or a merge, or a value that cannot be read: {_one_line(error)[:120]}",
            hint="write plain values; tags (!…) and merges (<<) are not supported",
            field="",
        ) from None
    finally:
        loader.dispose()
    return documents


def _duplicate_key(key: str) -> JobFileError:
    return JobFileError(f"the key {_quote(key)} is written twice", hint="keep one of the two", field=key)


def _too_deep(path: str) -> JobFileError:
    return JobFileError(
        f"values are nested deeper than {DEPTH_MAX}", hint="no field of a job needs that", field=path[:100]
    )


def _one_line(error: Exception) -> str:
    text = str(error)
    if isinstance(error, yaml.MarkedYAMLError) and (mark := error.problem_mark) is not None:
        problem = ", ".join(filter(None, (error.context, error.problem)))
        text = f"{problem} (at line {mark.line + 1}, column {mark.column + 1})"
    return " ".join(text.split())[:300]


def _quote(value: object) -> str:
    return repr(value)[:60]


def _kind(value: object) -> str:
    if value is None:
        return "nothing"
    return "a list" if isinstance(value, list) else "a single value"

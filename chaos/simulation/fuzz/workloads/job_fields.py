"""Draw job files that combine many features, from one table of job fields.

Each entry draws the fields of one feature. A seed picks a random subset of the entries (swarm testing), so that some
seeds have a few features on every job and others have most of them. The table does not say which features exclude each
other: a feature is left out of a job if admission would reject the result. A feature that is never valid would thus
vanish silently, but test_completeness.py fails for any field that is never generated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Any, Final

from chaos.simulation.profile import ZONES
from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import PREFERRED, REQUIRED

Fields = dict[str, Any]
Feature = Callable[[Random], Fields]

CONFIG_MAP: Final = "settings"
SECRET: Final = "vault"  # noqa: S105
CONFIG_KEY: Final = "written"
"""The config map's key, whose value is the request id of the write."""
CONFIG_VARIABLE: Final = "CONFIG"
SITE: Final = "north"
LABELS: Final = {"tier": "combined"}
"""The labels of all jobs that are drawn from the table."""
FEATURE_SHARE: Final = 0.7
"""Fraction of a seed's features that each job has."""

_SELECTOR: Final = {"matchLabels": LABELS}
_HAS_TIER: Final = [{"key": "tier", "operator": "In", "values": [LABELS["tier"]]}]
_NAMESPACE_LABEL: Final = "kubernetes.io/metadata.name"
_CONFIG_ENV: Final = {CONFIG_VARIABLE: {"configMapKeyRef": {"name": CONFIG_MAP, "key": CONFIG_KEY}}}
_HTTP_GET: Final = {"port": 80, "path": "/up", "scheme": "HTTPS", "httpHeaders": [{"name": "X-Probe", "value": "1"}]}
_SECURITY_CONTEXT: Final = {
    "runAsUser": 1_000,
    "runAsGroup": 1_000,
    "runAsNonRoot": True,
    "fsGroup": 2_000,
    "supplementalGroups": [3_000],
    "supplementalGroupsPolicy": "Strict",
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]},
}
_NETWORK_RULES: Final = [
    {"namespace": "*", "labels": LABELS, "matchExpressions": _HAS_TIER, "ports": [80]},
    {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]},
]
_MEMORY_REFERENCE: Final = {
    "resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi", "containerName": "main"}
}
_FACTS: Final = [
    {"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}, "mode": 0o400},
    {"path": "memory", **_MEMORY_REFERENCE},
]
_NAMES: Final = {
    "hostname": "host",
    "hostAliases": [{"ip": "192.0.2.1", "hostnames": ["alias"]}],
    "dnsPolicy": "None",
    "dnsConfig": {"nameservers": ["192.0.2.1"], "searches": ["test"], "options": [{"name": "ndots", "value": "2"}]},
}
_AS_IN_DOCKER: Final = {
    "docker_names": {
        "project": "shop",
        "service": "my_db",
        "container_name": "db",
        "hostname": "db.east",
        "domainname": "test",
        "networks": [{"name": "shop_default", "aliases": ["store"]}],
        "links": {"cache": "redis"},
    },
    "ulimits": [{"name": "nofile", "soft": 1_024, "hard": -1}],
    "image_healthcheck": {
        "interval_seconds": 2,
        "timeout_seconds": 1,
        "start_period_seconds": 9,
        "start_interval_seconds": 1,
        "retries": 2,
        "required": True,
    },
}
_PREDICTIVE: Final = {"stepSeconds": 1, "seasonSeconds": [4], "leadSeconds": 2, "maxError": 0.5}


def _one_of(*choices: Fields) -> Feature:
    return lambda rng: rng.choice(choices)


def _volume(name: str, **source: Fields) -> Fields:
    mount = {"name": name, "mountPath": f"/mnt/{name}", "subPath": "part", "readOnly": "local" not in source}
    return {"volumes": [{"name": name, **source}], "volumeMounts": [mount]}


def _files(key: str) -> Fields:
    return {"items": [{"key": key, "path": "value", "mode": 0o400}], "defaultMode": 0o440, "optional": True}


def _container_volume() -> Fields:
    volumes = [
        {"name": "own", "local": {"name": "container", "per_allocation": True}},
        {"name": "joint", "local": {"name": "joint", "shared": True}},
        {"name": "original", "configMap": {"name": CONFIG_MAP, **_files(CONFIG_KEY)}},
    ]
    mount = {"name": "joint", "mountPath": "/mnt/joint", "copy_from": "original"}
    return {"image": "tools:1", "container_volume": "own", "volumes": volumes, "volumeMounts": [mount]}


def _projected_volume() -> Fields:
    sources = [
        {"configMap": {"name": CONFIG_MAP, "optional": True, "items": [{"key": CONFIG_KEY, "path": "value"}]}},
        {"secret": {"name": SECRET, "optional": True}},
        {"downwardAPI": {"items": _FACTS}},
    ]
    image = {"reference": f"data@sha256:{'0' * 64}", "pullPolicy": "IfNotPresent"}
    return {
        "volumes": [
            {"name": "projected", "projected": {"sources": sources, "defaultMode": 0o440}},
            {"name": "image", "image": image},
        ],
        "volumeMounts": [{"name": "projected", "mountPath": "/mnt/projected", "subPathExpr": "$(VERSION)"}],
    }


def _node_affinity(rng: Random) -> Fields:
    in_zone = {"matchExpressions": [{"key": "zone", "operator": rng.choice(("In", "NotIn")), "values": [ZONES[0]]}]}
    by_name = {"matchFields": [{"key": "metadata.name", "operator": rng.choice(("In", "NotIn")), "values": ["a2"]}]}
    required = {"nodeSelectorTerms": rng.sample((in_zone, by_name), rng.randint(1, 2))}
    return {"affinity": {"nodeAffinity": {REQUIRED: required, PREFERRED: [{"weight": 50, "preference": in_zone}]}}}


def _preferred_pod_affinity(rng: Random) -> Fields:
    namespaces = rng.choice(
        ({"namespaces": ["default"]}, {"namespaceSelector": {"matchLabels": {_NAMESPACE_LABEL: "default"}}})
    )
    term = {"topologyKey": "zone", "labelSelector": {"matchExpressions": _HAS_TIER}, **namespaces}
    kind = rng.choice(("podAffinity", "podAntiAffinity"))
    return {"affinity": {kind: {PREFERRED: [{"weight": 50, "podAffinityTerm": term}]}}}


def _spread(rng: Random) -> Fields:
    hard = {"whenUnsatisfiable": "DoNotSchedule", "minDomains": rng.randint(1, 2)}
    soft = {"whenUnsatisfiable": "ScheduleAnyway", "nodeAffinityPolicy": "Ignore", "nodeTaintsPolicy": "Honor"}
    common = {"topologyKey": "zone", "maxSkew": rng.randint(1, 2), "labelSelector": _SELECTOR}
    return {"topologySpreadConstraints": [common | rng.choice((hard, soft))]}


def _site_preferences(rng: Random) -> Fields:
    weights = {name: rng.choice((0, 50)) for name in ("latency", "data", "cost", "energy", "carbon")}
    return {"placement": {"weights": weights, "clients": {SITE: 1}, "data": {SITE: 1}}}


def _autoscaling(rng: Random) -> Fields:
    rules = {"stabilizationWindowSeconds": 1, "selectPolicy": "Min", "tolerance": 0.2}
    rules["policies"] = [{"type": "Pods", "value": 1, "periodSeconds": 2}]
    metrics = [{"name": "cpu", "averageUtilization": rng.choice((30, 300))}]
    model = {"model": {"name": CONFIG_MAP, "key": CONFIG_KEY}}  # not a valid model, which must not stop the autoscaler
    more: Fields = rng.choice(({}, {"predictive": _PREDICTIVE}, {"predictive": _PREDICTIVE | model}))
    if rng.random() < 0.3:
        metrics.append({"name": "concurrency", "averageValue": 5})
        more = {"warmPool": True}
    behavior = {"scaleUp": rules, "scaleDown": rules}
    return {"autoscaling": {"maxReplicas": 3, "metrics": metrics, "behavior": behavior, **more}, "keep_replicas": True}


def _init_containers(rng: Random) -> Fields:
    """Draw one or two init containers. A few fail, so that their main process must never begin."""
    in_image: Fields = {"image": "tools:1", "imagePullPolicy": "Always", "workingDir": "/srv"}
    in_image["securityContext"] = {"user": "app:app", "group_add": ["staff"]}
    in_image["volumeMounts"] = [{"name": "shared", "mountPath": "/srv", "copy_from_image": True}]
    confined = {"securityContext": _SECURITY_CONTEXT, "volumeMounts": [{"name": "shared", "mountPath": "/shared"}]}
    configured = {"env": _CONFIG_ENV, "envFrom": [{"secretRef": {"name": SECRET}}]}
    containers = []
    for number in range(rng.randint(1, 2)):
        run_ms, code = rng.choice((20, 300, 1_500)), int(rng.random() < 0.05)
        process = {"command": ["/bin/sim-run", str(run_ms), str(code)], "args": [f"init-{number}"]}
        containers.append({"name": f"init-{number}", **process, **rng.choice(({}, in_image, confined, configured))})
    return {"initContainers": containers, "volumes": [{"name": "shared", "emptyDir": {}}]}


def _beside(rng: Random, name: str, code: int) -> Fields:
    """Draw a container that runs beside the main one. Some exit once, with `code`, and are restarted."""
    run_ms = rng.choice(("forever", "forever", "6000", "500"))
    amounts = {"cpu": "10m", "memory": "8Mi", "pids": 4, "ephemeral-storage": "1Mi"}
    optional = (
        {"image": "tools:1", "imagePullPolicy": "Always", "workingDir": "/srv"},
        {"securityContext": _SECURITY_CONTEXT, "volumeMounts": [{"name": "common", "mountPath": "/common"}]},
        {"env": _CONFIG_ENV, "envFrom": [{"secretRef": {"name": SECRET}}]},
        {"startupProbe": _probe(rng), "readinessProbe": _probe(rng), "livenessProbe": _probe(rng)},
        _hooks(rng),
    )
    container: Fields = {
        "name": name,
        "command": ["/bin/sim-run", run_ms, str(code)],
        "args": [name, "quiet", "recovers"],
    }
    container["resources"] = {"requests": amounts, "limits": amounts}
    for fields in optional:
        container |= fields if rng.random() < 0.4 else {}
    return container


def _pod(rng: Random) -> Fields:
    """Draw sidecars, a further container, or both."""
    sidecars = [_beside(rng, f"sidecar-{n}", 1) | {"restartPolicy": "Always"} for n in range(rng.randint(0, 2))]
    # Under restartPolicy Never, a failed helper would keep the pod unready, and its rollout would never end.
    containers = [_beside(rng, "helper", 0)] if not sidecars or rng.random() < 0.5 else []
    volumes = [{"name": "common", "emptyDir": {}}]
    pod: Fields = {"containerName": "app", "initContainers": sidecars, "containers": containers, "volumes": volumes}
    if containers and len(sidecars) == 2:
        pod["pod_resources"] = {"requests": {"memory": "160Mi"}, "limits": {"cpu": "64"}}
    return pod


def _probe(rng: Random) -> Fields:
    action = rng.choice(({"httpGet": _HTTP_GET}, {"tcpSocket": {"port": 80}}, {"exec": {"command": ["/bin/true"]}}))
    delay_s = rng.randint(0, 1)
    if delay_s and "tcpSocket" in action:
        action = {"grpc": {"port": 80, "service": "up"}}
    return {**action, "initialDelaySeconds": delay_s, "periodSeconds": 1, "timeoutSeconds": 2}


def _hooks(rng: Random) -> Fields:
    action = rng.choice(({"httpGet": _HTTP_GET}, {"sleep": {"seconds": 1}}, {"exec": {"command": ["/bin/true"]}}))
    # With "slow start", a command would fail after every start. A request waits until the workload is up.
    more = {"stopSignal": "SIGTERM"} if "exec" in action else {"postStart": action}
    return {"lifecycle": {"preStop": action, **more}}


def batch_rules(rng: Random) -> Fields:
    """Draw the rules of a batch job as a whole. They are valid for any number of replicas from 1 on."""
    indexed = {"completionMode": "Indexed"}
    on_code = {"onExitCodes": rng.choice(({"operator": "In", "values": [1]}, {"operator": "NotIn", "values": [1]}))}
    disruptions = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}
    per_index = indexed | {"backoffLimitPerIndex": rng.randint(0, 1), "maxFailedIndexes": rng.randint(0, 3)}
    ending: Fields = rng.choice(
        (
            {},
            {"job_timeout_seconds": rng.choice((2, 6))},
            {"podFailurePolicy": {"rules": [disruptions, on_code | {"action": rng.choice(("FailJob", "Count"))}]}},
            per_index,
            per_index | {"podFailurePolicy": {"rules": [on_code | {"action": "FailIndex"}]}},
            indexed | {"successPolicy": {"rules": [{"succeededIndexes": "0", "succeededCount": 1}]}},
        )
    )
    if "completionMode" not in ending and rng.random() < 0.4:
        return ending | {"work_queue": True}
    return ending | {"parallelism": rng.randint(1, 2)}


JOB_FEATURES: Final[Mapping[str, Feature]] = {
    "node affinity": _node_affinity,
    "preferred pod affinity": _preferred_pod_affinity,
    "spread": _spread,
    "sites": _site_preferences,
    "cleaner hour": _one_of(
        {"estimated_run_time": "4s", "deadline": "3h", "placement": {"wait_for_cleaner_hour": True}}
    ),
    "schedule": _one_of({"schedule": "*/5 * * * * *", "timeZone": "UTC", "suspend": False}),  # needs no zone database
    "gang": _one_of({"gang": True}, {}),
    "local volume": _one_of(
        _volume("data", local={"name": "state", "per_allocation": True}),
        _container_volume(),
    ),
    "real time": _one_of({"realtime": {"runtime_us": 200, "period_us": 10_000, "deadline_us": 5_000}}, {}),
    "autoscaling": _autoscaling,
    "budget": _one_of({"disruptionBudget": {"maxUnavailable": 1}}, {"disruptionBudget": {"minAvailable": "50%"}}),
    "restart policy": _one_of({"restartPolicy": "OnFailure"}, {"restartPolicy": "Never"}),
    "start order": _one_of({"podManagementPolicy": "OrderedReady"}),
    "batch rules": batch_rules,
    "manifest": _one_of({"kubernetes_kind": "StatefulSet", "subdomain": "members"}),
    "strategy": _one_of(
        {"strategy": {"type": "Recreate"}},
        {"strategy": {"type": "OnDelete"}},
        {"strategy": {"canary": 1}},
        {"strategy": {"auto_rollback": True}, "progressDeadlineSeconds": 3},
        {"strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}},
        {"strategy": {"rollingUpdate": {"maxSurge": "50%", "maxUnavailable": 1}}},
    ),
}
"""The features that all versions of a job share. The affinity oracle assumes that placement rules never change."""

REVISION_FEATURES: Final[Mapping[str, Feature]] = {
    "init containers": _init_containers,
    "pod": _pod,
    "config variable": _one_of({"env": _CONFIG_ENV}),
    "other variables": _one_of(
        {"env": {"ADDRESS": {"fieldRef": {"fieldPath": "status.podIP"}}, "MEMORY": _MEMORY_REFERENCE}, **_NAMES},
        {
            "env": {"ABSENT": {"configMapKeyRef": {"name": "absent", "key": "absent", "optional": True}}},
            **_AS_IN_DOCKER,
        },
        {
            "envFrom": [{"configMapRef": {"name": CONFIG_MAP, "optional": True}, "prefix": "ALL_"}],
            "config_updates": "live",
        },
    ),
    "image": _one_of(
        {"image": "app:latest"},
        {"image": "app:1", "imagePullPolicy": "Always", "imagePullSecrets": [{"name": "absent", "optional": True}]},
    ),
    "driver": _one_of(
        {"runtimeClassName": "auto", "security_weight": 0.9},
        {"runtimeClassName": "gvisor"},
        {"runtimeClassName": "microvm"},
        {
            "function": {"timeoutSeconds": 2, "memory": "4Mi", "bodyBytesMax": 1_024, "allowed_hosts": ["a.test"]},
            "ports": [{"containerPort": 81}],
        },
    ),
    "annotations": _one_of({"annotations": {"checksum": "a"}}, {"annotations": {"checksum": "b", "by": "fuzzer"}}),
    "process": _one_of({"workingDir": "/srv", "securityContext": _SECURITY_CONTEXT}),
    "ports": _one_of(
        {"ports": [{"name": "http", "containerPort": 8_000}], "shutdown_delay_seconds": 1},
        {"ports": [{"name": "dns", "containerPort": 53, "hostPort": 5_353, "protocol": "UDP"}]},
    ),
    "network": _one_of({"network": "host"}, {"network": "none"}, {"ingress": _NETWORK_RULES, "egress": _NETWORK_RULES}),
    "temporary volume": _one_of(
        _volume("scratch", emptyDir={"medium": "Memory", "sizeLimit": "1Mi"}),
        _volume("host", hostPath={"path": "/srv", "type": "DirectoryOrCreate"}),
    ),
    "files": _one_of(
        _volume("config", configMap={"name": CONFIG_MAP, **_files(CONFIG_KEY)}),
        _volume("secret", secret={"secretName": SECRET, **_files("password")}),
        _volume("facts", downwardAPI={"items": _FACTS, "defaultMode": 0o440}),
        _projected_volume(),
    ),
    "limits": _one_of(
        {"resources": {"limits": {"cpu": "500m", "memory": "128Mi", "pids": 128}}},
        {"resources": {"requests": {"ephemeral-storage": "1Mi"}, "limits": {"ephemeral-storage": "2Mi"}}},
        {"resources": {"limits": {"io": {"readBps": "1Mi", "writeBps": "1Mi", "readIops": 100, "writeIops": 100}}}},
    ),
    "startup probe": lambda rng: {"startupProbe": _probe(rng)},
    "readiness probe": lambda rng: {"readinessProbe": _probe(rng) | {"successThreshold": rng.randint(1, 2)}},
    "liveness probe": lambda rng: {"livenessProbe": _probe(rng)},
    "hooks": _hooks,
    "slow start": _one_of({"args": ["unhealthy=0-800"]}),
}
"""The features that each update of a job draws again."""


def draw_swarm(rng: Random) -> list[str]:
    """Draw the names of the features that a seed uses."""
    share = rng.choice((0.25, 0.5, 0.9))
    return [name for name in (*JOB_FEATURES, *REVISION_FEATURES) if rng.random() < share]


def with_features(rng: Random, job: Fields, table: Mapping[str, Feature], swarm: Iterable[str]) -> Fields:
    """Return `job` with most of the swarm's features from `table`. Of two that conflict, a random one is kept."""
    names = [name for name in swarm if name in table and rng.random() < FEATURE_SHARE]
    rng.shuffle(names)
    for name in names:
        extended = _merged(job, table[name](rng))
        try:
            resolve_object(extended)
        except JobFileError:
            continue
        job = extended
    return job


def _merged(old: Any, new: Any) -> Any:
    """Merge maps recursively and concatenate lists. Neither argument is changed."""
    if isinstance(old, dict):
        return old | {key: _merged(old.get(key), value) for key, value in new.items()}
    return old + new if isinstance(old, list) else new

"""Check a job against the features that its ``runtimeClassName`` supports."""

from __future__ import annotations

from msgspec.structs import replace

from cluster.config.quantities import UnitError
from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.containers.drivers import (
    AUTO,
    AVAILABLE,
    DRIVERS,
    FEATURES,
    PROCESS,
    WASM,
    driver_label,
    runs_module,
)
from scheduler.model.containers.task import FUNCTION_SERVER_BYTES, SecurityContext, containers_of
from scheduler.model.networking.allowed_hosts import AllowedHosts
from scheduler.model.types import REQUIREMENTS_MAX, NodeTerm, PlacementRules, Requirement
from scheduler.model.units import format_memory


def features_of(spec: JobSpec) -> tuple[str, ...]:
    """Return the keys of `FEATURES` that a job uses, in the order of that table.

    Each driver lists the features that it refuses. Comparing the two rejects an unsuitable ``runtimeClassName`` on
    submission instead of on a node, and tells ``auto`` which drivers it may choose from.
    """
    containers = containers_of(spec).values()
    actions = (
        spec.startup_probe,
        spec.readiness_probe,
        spec.liveness_probe,
        spec.lifecycle and spec.lifecycle.post_start,
        spec.lifecycle and spec.lifecycle.pre_stop,
    )
    # A feature is used if its value is truthy.
    used = {
        # What is run: a WebAssembly module, a program on the node, or a container image.
        "module": runs_module(spec),
        "program": not runs_module(spec) and any(not container.image for container in containers),
        "image": not runs_module(spec) and any(container.image for container in containers),
        "initContainers": spec.init_containers,
        "containers": spec.containers,
        # As in Kubernetes, a sidecar is an init container with a restart policy.
        "sidecars": any(container.restart_policy for container in spec.init_containers),
        "pod_resources": spec.pod_resources,
        "emptyDir": any(volume.empty_dir is not None for volume in spec.volumes),
        "hostPath": any(volume.host_path for volume in spec.volumes),
        "local": any(volume.local for volume in spec.volumes),
        "configMap": any(volume.config_map for volume in spec.volumes),
        "secret": any(volume.secret for volume in spec.volumes),
        "projected": any(volume.projected or volume.downward_api for volume in spec.volumes),
        "imageVolume": any(volume.image for volume in spec.volumes),
        "securityContext": any(container.security_context for container in containers),
        "capabilities": any(_drops_capabilities_of_root(container.security_context) for container in containers),
        "ulimits": spec.ulimits,
        "ports": spec.ports,
        "hostNetwork": spec.network == "host",
        # A probe or lifecycle hook that runs a command inside the container.
        "exec": any(action and action.exec for action in actions),
        "gpu": spec.resources.requests.gpu,
    }
    return tuple(name for name in FEATURES if used[name])


def _drops_capabilities_of_root(context: SecurityContext | None) -> bool:
    """Other users have no capabilities with any driver, so dropping theirs needs no support."""
    if context is None or context.run_as_non_root or context.run_as_user:
        return False
    return bool(context.capabilities and context.capabilities.drop)


def with_drivers(spec: JobSpec, rules: PlacementRules) -> PlacementRules:
    """Add the drivers that ``auto`` may choose from, and require one of them on the node. Raises JobFileError."""
    if spec.runtime_class_name != AUTO:
        return rules
    used = features_of(spec)
    refused = {name: [FEATURES[feature] for feature in used if feature in DRIVERS[name].refuses] for name in DRIVERS}
    drivers = tuple(
        (name, f"does not support {', '.join(features)}" if features else "") for name, features in refused.items()
    )
    rules = replace(rules, drivers=drivers)
    if PROCESS in rules.allowed_drivers():
        return rules
    terms = rules.node_terms or (NodeTerm(),)
    if any(len(term.match_expressions) >= REQUIREMENTS_MAX for term in terms):
        raise JobFileError(
            f"with runtimeClassName auto, a node affinity term may have {REQUIREMENTS_MAX - 1} expressions",
            hint="remove one, or name a driver",
            field="affinity.nodeAffinity",
        )
    needs = [Requirement(driver_label(name), "In", (AVAILABLE,)) for name in rules.allowed_drivers()]
    terms = tuple(replace(term, match_expressions=(*term.match_expressions, need)) for term in terms for need in needs)
    return replace(rules, node_terms=terms)


def check_runtime(spec: JobSpec) -> None:
    """Raise JobFileError if the job uses a feature that its runtime class does not support."""
    name = spec.runtime_class_name or (WASM if runs_module(spec) else None)
    if spec.security_weight is not None and name != AUTO:
        hint = "leave it out, or set runtimeClassName: auto"
        raise JobFileError("security_weight applies only to the automatic choice", hint=hint, field="security_weight")
    if name is None:
        return
    used = features_of(spec)
    able = [other for other, driver in DRIVERS.items() if not any(feature in driver.refuses for feature in used)]
    if name == AUTO and not able:
        raise JobFileError(
            f"no driver supports all of {', '.join(FEATURES[feature] for feature in used)}",
            hint="give every container an image, or leave runtimeClassName out",
            field="runtimeClassName",
        )
    if name != AUTO and name not in able:
        refused = ", ".join(FEATURES[feature] for feature in used if feature in DRIVERS[name].refuses)
        raise JobFileError(
            f"runtimeClassName {name} does not support {refused}",
            hint=f"change the job, or use {' or '.join(able)}" if able else "change the job",
            field="runtimeClassName",
        )


def check_function(spec: JobSpec, memory_request_bytes: int) -> None:
    """Raise JobFileError unless the job can serve its `function`, if it has one."""
    if (function := spec.function) is None:
        return
    if spec.kind not in ("service", "system"):
        raise JobFileError(f"a job of kind {spec.kind} cannot be a function", hint="use kind service", field="function")
    if not spec.ports or spec.ports[0].protocol != "TCP":
        hint = "add ports: [{containerPort: 8080}]"
        raise JobFileError("a function needs a TCP port as its first port", hint=hint, field="ports")
    try:
        allowed = AllowedHosts(function.allowed_hosts)
    except ValueError as error:
        hint = "write api.example.com for HTTPS, http://web.default.svc.cluster.local:8080 or http://192.0.2.1:8080"
        raise JobFileError(f"function.allowed_hosts: {error}", hint=hint, field="function.allowed_hosts") from None
    # Any virtual IP is accepted for a service's name, so another resolver could lead the function to any service.
    if any(origin.is_service for origin in allowed.origins) and not _uses_only_cluster_dns(spec):
        raise JobFileError(
            "function.allowed_hosts lists a service, so the job may use only the cluster's DNS",
            hint="leave out dnsPolicy and dnsConfig.nameservers",
            field="function.allowed_hosts",
        )
    try:
        instances = function.instances(memory_request_bytes)
    except UnitError as error:
        raise JobFileError(
            f"function.memory: {error}", hint="write 16Mi, for example", field="function.memory"
        ) from None
    if instances < 1 or not function.memory_bytes:
        least = format_memory(FUNCTION_SERVER_BYTES + function.instance_bytes)
        raise JobFileError(
            f"the memory request of {format_memory(memory_request_bytes)} has no room for an instance of the function",
            hint=f"request at least {least}, or change function.memory",
            field="resources.requests.memory",
        )


def _uses_only_cluster_dns(spec: JobSpec) -> bool:
    if spec.dns_config is not None and spec.dns_config.nameservers:
        return False
    if spec.dns_policy == "ClusterFirst":
        return spec.network != "host"
    return spec.dns_policy == "ClusterFirstWithHostNet"

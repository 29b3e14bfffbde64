"""Validate a job's probes and hooks."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.containers.task import (
    CHECKS_BYTES_MAX,
    Container,
    GrpcAction,
    HttpGetAction,
    LifecycleHandler,
    Probe,
    TcpSocketAction,
    containers_of,
)

_URL_PATH: Final = re.compile(r"[!-~]*")


def check_health(spec: JobSpec) -> None:
    """Raise JobFileError if a probe or hook is incomplete or cannot reach the workload."""
    for prefix, container in containers_of(spec).items():
        _check_container(spec, container, prefix)


def _check_container(spec: JobSpec, container: Container, prefix: str) -> None:
    handlers: dict[str, Probe | LifecycleHandler | None] = {
        "startupProbe": container.startup_probe,
        "readinessProbe": container.readiness_probe,
        "livenessProbe": container.liveness_probe,
        "lifecycle.postStart": container.lifecycle.post_start if container.lifecycle else None,
        "lifecycle.preStop": container.lifecycle.pre_stop if container.lifecycle else None,
    }
    size = 0
    for name, handler in handlers.items():
        field = f"{prefix}{name}"
        if handler is None:
            continue
        _check_action(spec, field, handler)
        if isinstance(handler, Probe) and handler.success_threshold > 1 and name != "readinessProbe":
            raise JobFileError(
                f"{field}.successThreshold must be 1",
                hint="only a readinessProbe can require several successes",
                field=f"{field}.successThreshold",
            )
        size += len(msgspec.json.encode(handler))
        if size > CHECKS_BYTES_MAX:
            raise JobFileError(
                f"the probes and hooks have more than {CHECKS_BYTES_MAX} bytes",
                hint="put long scripts in the image or in a config map",
                field=field,
            )
    hook = container.lifecycle.pre_stop if container.lifecycle else None
    grace_s = spec.termination_grace_period_seconds
    if hook is not None and (not grace_s or (hook.sleep is not None and hook.sleep.seconds > grace_s)):
        raise JobFileError(
            f"{prefix}lifecycle.preStop cannot finish within the grace period of {grace_s} s",
            hint="raise terminationGracePeriodSeconds",
            field=f"{prefix}lifecycle.preStop",
        )


def _check_action(spec: JobSpec, field: str, handler: Probe | LifecycleHandler) -> None:
    actions: dict[str, object] = {"httpGet": handler.http_get, "exec": handler.exec}
    if isinstance(handler, Probe):
        actions |= {"tcpSocket": handler.tcp_socket, "grpc": handler.grpc}
    else:
        actions |= {"sleep": handler.sleep}
    given = [name for name, action in actions.items() if action is not None]
    if len(given) != 1:
        raise JobFileError(
            f"{field} has {' and '.join(given) or 'no action'}",
            hint=f"set exactly one of {', '.join(actions)}",
            field=field,
        )
    path, action = f"{field}.{given[0]}", actions[given[0]]
    if not isinstance(action, HttpGetAction | TcpSocketAction | GrpcAction):
        return
    if spec.network == "none":
        raise JobFileError(f"{path} cannot reach a job with network none", hint="use exec", field=path)
    names = [port.name for port in spec.ports if port.protocol == "TCP"]
    if isinstance(action.port, str) and action.port not in names:
        raise JobFileError(
            f"{path}.port: the job has no TCP port named {action.port!r}",
            hint=f"use a port number{''.join(f' or {name}' for name in names)}",
            field=f"{path}.port",
        )
    if handler.http_get is not None and not _URL_PATH.fullmatch(handler.http_get.path):
        raise JobFileError(
            f"{path}.path has spaces or characters other than printable ASCII",
            hint="percent-encode them, such as %20 for a space",
            field=f"{path}.path",
        )

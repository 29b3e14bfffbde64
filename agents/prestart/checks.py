"""The probes and lifecycle hooks of a container, in the form that its start request carries."""

from __future__ import annotations

from functools import lru_cache
from typing import Literal

import msgspec
from msgspec import Struct

from agents.sandboxer.messages import Health
from scheduler.model.containers.task import Container, Lifecycle, LifecycleHandler, Probe, is_pod, runs_to_completion
from scheduler.model.secrets import sees_secrets
from scheduler.model.types import Workload

Kind = Literal["startup", "readiness", "liveness"]


class Checks(Struct, frozen=True, omit_defaults=True):
    """What the agent must know to probe and stop an attempt.

    The sandboxer stores it with the attempt, so a restarted agent needs no replica to continue.
    """

    probes: dict[Kind, Probe] = {}
    post_start: LifecycleHandler | None = None
    pre_stop: LifecycleHandler | None = None
    ports: dict[str, int] = {}
    """The ports that the workload listens on, by name."""
    shutdown_delay_s: int = 0
    grace_s: int = 0
    confidential: bool = False
    """The task uses secrets, so a failure must not quote what the workload printed or sent."""
    stop_rank: int = 0
    """In a pod, a container gets SIGTERM after those with a lower rank have exited. It is 0 except for sidecars."""

    @property
    def initial_health(self) -> Health:
        """The health of an attempt that has just begun to run."""
        return Health(started=False, ready=False, post_start_pending=True) if self.post_start else self.unprobed_health

    @property
    def unprobed_health(self) -> Health:
        """The health of an attempt that is past its `postStart` hook, and has not been probed."""
        started = "startup" not in self.probes
        return Health(started=started, ready=started and "readiness" not in self.probes)


def encode_checks(workload: Workload, container: Container, image_probe: Probe | None) -> str:
    """Return the `Checks` of one of the workload's containers as JSON, or "" if there is nothing to do."""
    task, lifecycle = workload.task, container.lifecycle or Lifecycle()
    if runs_to_completion(container):
        # The monitor stops all containers of a pod.
        return (
            msgspec.json.encode(Checks(grace_s=task.termination_grace_period_seconds)).decode() if is_pod(task) else ""
        )
    # As in Kubernetes, sidecars stop after the other containers, in the reverse of their start order.
    sidecars = [init for init in reversed(task.init_containers) if not runs_to_completion(init)]
    probes: dict[Kind, Probe | None] = {
        "startup": container.startup_probe,
        "readiness": container.readiness_probe or image_probe,
        "liveness": container.liveness_probe,
    }
    numbers = workload.container_ports or [number for _, number in workload.ports]
    checks = Checks(
        probes={kind: probe for kind, probe in probes.items() if probe is not None},
        post_start=lifecycle.post_start,
        pre_stop=lifecycle.pre_stop,
        ports={name: number for (name, _), number in zip(workload.ports, numbers, strict=True)},
        # The delay lets clients stop sending requests, so a workload without ports needs none.
        shutdown_delay_s=task.shutdown_delay_seconds if workload.ports else 0,
        grace_s=task.termination_grace_period_seconds,
        confidential=sees_secrets(task),
        stop_rank=next((rank for rank, sidecar in enumerate(sidecars, 1) if sidecar == container), 0),
    )
    needed = checks.probes or checks.post_start or checks.pre_stop or checks.shutdown_delay_s or is_pod(task)
    return msgspec.json.encode(checks).decode() if needed else ""


@lru_cache(maxsize=256)
def decode_checks(text: str) -> Checks:
    """Inverse of `encode_checks`."""
    return msgspec.json.decode(text or "{}", type=Checks)

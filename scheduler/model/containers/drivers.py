"""The drivers that run workloads: what each supports, how well it isolates, and how nodes advertise it.

`DRIVERS` is the only description of them. Job validation, ``runtimeClassName: auto`` and the matrix in the runtimes
guide all read it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, Literal, get_args

from msgspec import Struct

from scheduler.model.containers.task import Container, Task, containers_of

PROCESS: Final = "process"
OCI: Final = "oci"
WASM: Final = "wasm"
MICROVM: Final = "microvm"
CRIU: Final = "criu"
"""Not a runtime class, but an extension of `OCI` that nodes enable and advertise like a driver, and its method."""
AUTO: Final = "auto"
LABEL_PREFIX: Final = "skerry/driver."
AVAILABLE: Final = "true"
DEFAULT_SECURITY_WEIGHT: Final = 0.5
Isolation = Literal["container", "sandbox", "vm"]
ISOLATION_LEVELS: Final[tuple[Isolation, ...]] = get_args(Isolation)
"""From the weakest to the strongest: the node's kernel, a kernel or runtime in user space, a virtual machine."""

FEATURES: Final = {
    "program": "a program of the node (no image)",
    "image": "image",
    "module": "a WebAssembly module, also from an image",
    "initContainers": "initContainers",
    "containers": "several containers",
    "sidecars": "sidecars (initContainers with restartPolicy: Always)",
    "pod_resources": "pod-level resources",
    "emptyDir": "emptyDir volumes",
    "hostPath": "hostPath volumes",
    "local": "local volumes",
    "configMap": "configMap volumes",
    "secret": "secret volumes",
    "projected": "projected and downwardAPI volumes",
    "imageVolume": "image volumes",
    "securityContext": "securityContext",
    "capabilities": "capabilities.drop without runAsNonRoot or a runAsUser other than 0",
    "ulimits": "ulimits",
    "ports": "ports",
    "hostNetwork": "network: host",
    "exec": "exec probes and hooks",
    "gpu": "GPUs",
}
"""What a job can use and a driver can refuse, with its name in error messages. `jobspec.runtimes` detects them."""


class DriverInfo(Struct, frozen=True):
    """What the scheduler knows about a driver."""

    isolation: Isolation
    security: float
    """The driver's score for ``auto``, from 0 to 1: a judgement of the attack surface, not a measurement."""
    refuses: tuple[str, ...]
    """The keys of `FEATURES` that it does not support."""
    live_migration: str = "no"
    """The driver's live migration method as the matrix shows it, or "no"."""
    address: str = "on its own interface"
    """How a workload on the bridge network has its address, for the matrix."""


_VOLUMES: Final = ("emptyDir", "hostPath", "local", "configMap", "secret", "projected", "imageVolume")
_POD: Final = ("containers", "sidecars", "pod_resources")
DRIVERS: Final = {
    PROCESS: DriverInfo("container", 0.2, ("image", "module")),
    OCI: DriverInfo("container", 0.3, ("program", "module"), "`criu`, if both nodes have it"),
    "gvisor": DriverInfo("sandbox", 0.7, ("program", "module", *_POD, "hostNetwork", "gpu"), "`checkpoint`"),
    WASM: DriverInfo(
        "sandbox",
        0.8,
        ("program", "image", "initContainers", *_POD, "ulimits", "exec", "gpu"),
        address="on the interface of its runtime, which listens for a function",
    ),
    MICROVM: DriverInfo(
        "vm",
        1.0,
        ("program", "module", *_POD, *_VOLUMES, "capabilities", "ulimits", "hostNetwork", "exec", "gpu"),
        "`pre-copy`",
        "translated to the guest's: peers see and reach it, but the guest cannot bind it",
    ),
}


class Measurement(Struct, frozen=True):
    """The cost of a driver on one node, from its smoke run."""

    start_ms: int
    memory_kib: int


REFERENCE: Final = Measurement(1_000, 128 << 10)


def driver_label(driver: str) -> str:
    """Return the key of the label that is `AVAILABLE` on the nodes where `driver` works.

    Other values are ``install-`` followed by the missing packages, ``testing`` and ``unavailable``. A node that does
    not list the driver in ``agent.drivers`` has no such label.
    """
    return f"{LABEL_PREFIX}{driver}"


def measurement_label(driver: str, measurement: Measurement) -> tuple[str, str]:
    """Return the label that carries a node's measurement, such as ``skerry/driver.oci.cost=48ms-120Ki``."""
    return f"{driver_label(driver)}.cost", f"{measurement.start_ms}ms-{measurement.memory_kib}Ki"


def measurement_of(driver: str, labels: Mapping[str, str]) -> Measurement | None:
    """Return the measurement in a node's labels, or None if there is none."""
    found = re.fullmatch(r"([0-9]{1,9})ms-([0-9]{1,12})Ki", labels.get(f"{driver_label(driver)}.cost", ""))
    return Measurement(int(found[1]), int(found[2])) if found else None


def runs_module(task: Task) -> bool:
    """Return whether the task's command is a WebAssembly module, and not a program."""
    command = task.command[0] if task.command else ""
    looks_like_one = command.endswith((".wasm", ".wat")) or command.lstrip().startswith("(module")
    return looks_like_one or task.runtime_class_name == WASM or task.function is not None


def driver_of(task: Task, container: Container) -> str:
    """Return the driver that runs `container`, which is `task` or one of its other containers, or `AUTO`."""
    if task.runtime_class_name:
        return task.runtime_class_name
    if runs_module(task):
        return WASM
    return OCI if container.image else PROCESS


def drivers_of(task: Task) -> tuple[str, ...]:
    """Return the drivers of all containers of a task, without duplicates."""
    return tuple(dict.fromkeys(driver_of(task, container) for container in containers_of(task).values()))


def microvm_overhead_bytes(limit_bytes: int) -> int:
    """Return the memory that QEMU and the guest's kernel may use beyond a workload's limit, which is 0 if unset."""
    return (224 + (limit_bytes or 512 << 20) // (32 << 20)) << 20


def is_weaker(driver: str, minimum: str) -> bool:
    """Return whether a driver isolates less than `minimum`, one of `ISOLATION_LEVELS`."""
    return ISOLATION_LEVELS.index(DRIVERS[driver].isolation) < ISOLATION_LEVELS.index(minimum)


def node_drivers(labels: Mapping[str, str]) -> tuple[str, ...]:
    """Return the drivers that work on a node with these labels."""
    return tuple(name for name in DRIVERS if name == PROCESS or labels.get(driver_label(name)) == AVAILABLE)


def performance(driver: str, labels: Mapping[str, str]) -> float:
    """Score a driver's cost on a node from 0 to 1: the mean of one score for start time and one for memory.

    Each is 1 / (1 + cost / reference), so it is 0.5 at `REFERENCE`. The process driver has no runtime and scores 1. A
    driver without a measurement scores 0.
    """
    if (cost := measurement_of(driver, labels)) is None:
        return float(driver == PROCESS)
    return (1 / (1 + cost.start_ms / REFERENCE.start_ms) + 1 / (1 + cost.memory_kib / REFERENCE.memory_kib)) / 2


def security_weight(task: Task) -> float:
    """Return the weight of security in the task's choice. Performance has the rest."""
    return DEFAULT_SECURITY_WEIGHT if task.security_weight is None else task.security_weight


def utility(driver: str, task: Task, labels: Mapping[str, str]) -> float:
    """Return the weighted sum of a driver's security and its performance on a node, from 0 to 1."""
    weight = security_weight(task)
    return weight * DRIVERS[driver].security + (1 - weight) * performance(driver, labels)


def choose(task: Task, allowed: Sequence[str], labels: Mapping[str, str], preferred: str = "") -> str:
    """Return `preferred` if the node has it, or else the driver with the highest `utility`. Security decides a tie.

    The result is always one of `allowed`. If the node has none of them, the attempt then fails to start.
    """
    offered = node_drivers(labels)
    if preferred in allowed and preferred in offered:
        return preferred
    return max(allowed, key=lambda name: (name in offered, utility(name, task, labels), DRIVERS[name].security))

"""Parse and validate the workload spec of a start request. A resource limit of 0 means unlimited."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import Any, Final

ALLOCATION_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9./-]{0,209}\Z")
"""Excludes underscores, so that `protocol.directory_name` is collision-free."""
EPOCH_MAX: Final = 1 << 62
PROVISIONAL_BASE: Final = 1 << 52
"""Epochs from here up were assigned without a quorum. They are not ordered with any other epoch."""
ANY_ALLOCATION: Final = "*"
"""Has two floors, which apply to every allocation: one for committed epochs and one for provisional epochs."""
FENCES_KEPT: Final = 4096
FENCES_MAX: Final = 3 * FENCES_KEPT
"""Above this many floors, all but the highest `FENCES_KEPT` committed and provisional ones are merged."""
ARGUMENTS_MAX: Final = 1024
ENVIRONMENT_MAX: Final = 1024
STRING_BYTES_MAX: Final = 128 << 10
"""The kernel's limit on one argument (MAX_ARG_STRLEN, 32 pages)."""
GRACE_MS_MAX: Final = 24 * 3600 * 1000
ACTIVE_DEADLINE_MS_MAX: Final = 1 << 40
AMOUNT_MAX: Final = 1 << 60
REPLACE: Final = "replace"
KEEP: Final = "keep"
STOP: Final = "stop"
NETWORKS: Final = ("", "host", "none", "bridge")
"""Empty means bridge if the node supports it, and host otherwise."""
CHECKS_CHARS_MAX: Final = 16 << 10
MOUNTS_MAX: Final = 128
CPUS_MAX: Final = 4096
PRIORITY_MAX: Final = 1_000_000_000
DEVICES_MAX: Final = 512
DEVICE_PATTERN: Final = re.compile(r"^/dev(/[A-Za-z0-9][A-Za-z0-9_.:-]{0,63}){1,4}\Z")
USER_ID_MAX: Final = 65_535
GROUPS_MAX: Final = 64
CAPABILITIES: Final = {
    "CHOWN": 0, "DAC_OVERRIDE": 1, "FOWNER": 3, "FSETID": 4, "KILL": 5, "SETGID": 6, "SETUID": 7, "SETPCAP": 8,
    "NET_BIND_SERVICE": 10, "NET_RAW": 13, "SYS_CHROOT": 18, "MKNOD": 27, "AUDIT_WRITE": 29, "SETFCAP": 31,
}  # fmt: skip
"""The capabilities that a workload may have in its user namespace, with their numbers. It is Docker's default set."""
RLIMITS: Final = {
    "cpu": 0, "fsize": 1, "data": 2, "stack": 3, "core": 4, "rss": 5, "nproc": 6, "nofile": 7, "memlock": 8, "as": 9,
    "locks": 10, "sigpending": 11, "msgqueue": 12,
}  # fmt: skip
"""The resource limits that a job may set, with their numbers. Those for scheduling priority are left out."""
PROCESS: Final = "process"
OCI: Final = "oci"
WASM: Final = "wasm"
INSTALL: Final = "install the package "
"""Precedes the package's name at the end of the reason why a driver is unavailable."""
TESTING: Final = "its smoke run has not finished"
SIGTERM: Final = 15
SIGNAL_MAX: Final = 64

Key = tuple[str, int]
"""(allocation, epoch)"""


def fence_scope(allocation: str, epoch: int) -> str:
    """Name the epochs that are ordered with this one: all committed ones of its allocation, or only itself."""
    if epoch < PROVISIONAL_BASE:
        return allocation
    return f"{allocation}@" if allocation == ANY_ALLOCATION else f"{allocation}@{epoch}"


def merge_old_fences(floors: dict[str, int]) -> dict[str, int]:
    """Bound the floors by scope: merge all but the highest into those of `ANY_ALLOCATION`.

    Every fenced epoch stays fenced. So does an attempt that was placed before thousands of others on this node and has
    still not started. It is reported as lost, and replaced. Dropping old floors instead would let a stale start run.
    """
    if len(floors) <= FENCES_MAX:
        return floors
    merged: dict[str, int] = {}
    for is_provisional in (False, True):
        group = {scope: epoch for scope, epoch in floors.items() if (epoch >= PROVISIONAL_BASE) == is_provisional}
        # Compare epochs and not positions: the attempts of one plan share an epoch, and some may still have to start.
        lowest_kept = min(sorted(group.values())[-FENCES_KEPT:], default=0)
        merged |= {scope: epoch for scope, epoch in group.items() if epoch >= lowest_kept}
        if highest_old := max((epoch for epoch in group.values() if epoch < lowest_kept), default=0):
            shared = fence_scope(ANY_ALLOCATION, highest_old)
            merged[shared] = max(merged.get(shared, 0), highest_old)
    return merged


_MAY_CHANGE: Final = ("priority", "retries", "restart_on", "history", "has_hidden_paths", "sync_gate")
"""The fields that may differ when a start is repeated."""


class BadSpec(ValueError):
    """A request or workload spec is invalid."""


@dataclass(frozen=True, slots=True)
class AttemptMeta:
    """The part of a spec that is needed to supervise an attempt. It is persisted across sandboxer restarts."""

    allocation: str
    epoch: int
    attempt: int
    job: str
    grace_ms: int
    on_disconnect: str
    digest: str
    """Hash of the whole spec, used to detect a repeated start with different contents."""
    active_deadline_ms: int = 0
    """The active deadline: how long the attempt may run. 0 means unlimited."""
    stop_signal: int = SIGTERM
    """The number of the signal that asks the main process to exit."""
    driver: str = PROCESS
    checks: str = ""
    """The agent's description of the attempt's probes and hooks. It is only stored and handed back."""
    oom_limit_bytes: int = 0
    """The memory limit, or else the request. The OOM kill order compares usage with it."""
    priority: int = 0
    is_pod: bool = False
    """Whether it runs no command, and only holds the network of its containers."""
    awaited: tuple[str, ...] = ()
    """For a pod that can finish: the containers whose exits finish it."""
    retries: int = 0
    """How many failures of those containers the agent retries, or -1 for any number."""
    pod: str = ""
    """The allocation whose attempt of the same epoch it is a container of, or ""."""
    restarts: int = 0
    """How many runs of this container came before."""
    history: str = ""
    """The agent's summary of those runs. It is only stored and handed back."""
    restart_on: tuple[str, ...] = ()
    """For an attempt with one container: the kinds of exit, such as `events.FAILURE`, that do not end the attempt."""
    address: str = ""
    """With `restart_on`, the address that the attempt keeps between two runs."""

    @property
    def key(self) -> Key:
        """(allocation, epoch)"""
        return (self.allocation, self.epoch)

    @property
    def pod_key(self) -> Key:
        """The key of its pod. Without a pod, no attempt has this key."""
        return (self.pod, self.epoch)


@dataclass(frozen=True, slots=True)
class Realtime:
    """A SCHED_DEADLINE reservation for the main thread."""

    runtime_us: int
    deadline_us: int
    period_us: int


@dataclass(frozen=True, slots=True)
class Function:
    """How the ``wasm`` driver serves a module over HTTP."""

    port: int
    timeout_ms: int
    memory_bytes: int
    """The limit of each instance."""
    body_bytes_max: int
    instances: int
    """The most instances, whether they run or wait in the warm pool."""
    loopback_only: bool = False


@dataclass(frozen=True, slots=True)
class Ulimit:
    """One of `RLIMITS`. -1 means unlimited."""

    name: str
    soft: int
    hard: int


@dataclass(frozen=True, slots=True)
class Task:
    """The process to run. The agent has resolved its image defaults and variables."""

    command: tuple[str, ...]
    env: dict[str, str] = field(default_factory=dict)
    termination_grace_period_seconds: float = 5
    active_deadline_seconds: float | None = None
    working_dir: str | None = None
    realtime: Realtime | None = None
    function: Function | None = None
    ulimits: tuple[Ulimit, ...] = ()
    dockerenv: bool = False
    """Whether its image gets the file ``/.dockerenv``, by which programs detect that they run in a container."""


@dataclass(frozen=True, slots=True)
class Mount:
    """A bind mount of a file or directory of the node."""

    source: str
    target: str
    """The absolute path inside the workload."""
    read_only: bool = False
    sub_path: str = ""
    """The part of `source` to mount. A workload may control it, so it must be resolved beneath `source`."""
    optional: bool = False
    """Whether to start without it on a node that has no mount namespaces."""


@dataclass(frozen=True, slots=True)
class User:
    """IDs inside the workload's user namespace. Add the node's ``uid_base`` to get the host's IDs."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()


ROOT: Final = User()


@dataclass(frozen=True, slots=True)
class Spec:
    """Everything needed to start a workload."""

    meta: AttemptMeta
    task: Task
    agent_env: dict[str, str]
    """Variables that the agent sets, such as the fencing token. They override the task's."""
    cpu_millicores: int
    memory_bytes: int
    pids: int
    cpu_request_millicores: int = 0
    """The CPU request, which sets its share under contention. 0 means none."""
    memory_request_bytes: int = 0
    """The memory request, which sets its OOM priority. 0 means none."""
    incoming: bool = False
    """Whether it is the destination of a live migration, which does not run before it is resumed."""
    has_hidden_paths: bool = False
    """Whether its program's name or a mount contains the value of a variable, which an error must not show."""
    network: str = ""
    address: str = ""
    """The bridge address that the agent has chosen."""
    gateway: str = ""
    mtu: int = 1500
    hostname: str = ""
    """Replaces the hostname that follows from the allocation."""
    host_aliases: str = ""
    """Lines to append to ``/etc/hosts``."""
    domain: str = ""
    """The domain that follows the hostname in the workload's full name."""
    mounts: tuple[Mount, ...] = ()
    user: User = ROOT
    capabilities: tuple[str, ...] = tuple(CAPABILITIES)
    """Names without ``CAP_``. They apply only inside a user namespace."""
    read_only_root: bool = False
    rootfs: str = ""
    """The directory of the unpacked image. ``process`` cannot use one, and ``wasm`` does not need one."""
    layer: str = ""
    """A directory that keeps what the workload writes to `rootfs` for its next run. Empty to start afresh."""
    cpus: tuple[int, ...] = ()
    """The workload's exclusive CPUs."""
    io: tuple[int, ...] = ()
    """Empty, or the limits per disk and second: bytes read, bytes written, reads, writes."""
    devices: tuple[str, ...] = ()
    """The node's device nodes that it sees besides the standard ones."""
    denied_devices: tuple[str, ...] = ()
    """The device nodes that its cgroup may not open."""
    shared: tuple[int, ...] = ()
    """Empty, or what a pod's containers share: the CPU limit, the memory limit and the CPU request."""
    sync_gate: str = ""
    """The socket of the gate that intercepts its syncs for a chaos experiment, or ""."""


def parse(fields: Any) -> Spec:
    """Validate the ``spec`` of a start request.

    Raises:
        BadSpec: A field is invalid. The message names the first one.
    """
    if not isinstance(fields, dict):
        raise BadSpec("spec is not an object")
    allocation = _text(fields, "allocation")
    if not ALLOCATION_PATTERN.match(allocation):
        raise BadSpec(f"allocation {allocation!r} is not a valid name")
    on_disconnect = _text(fields, "on_disconnect")
    if on_disconnect not in (REPLACE, KEEP, STOP):
        raise BadSpec(f"on_disconnect is {on_disconnect!r}, not replace, keep or stop")
    task = _task(fields.get("task"))
    defaults = {"cpu_request_millicores": 0, "memory_request_bytes": 0, "priority": 0}
    memory_bytes = parse_integer(fields, "memory_bytes", 0, AMOUNT_MAX)
    memory_request_bytes = parse_integer({**defaults, **fields}, "memory_request_bytes", 0, AMOUNT_MAX)
    restart_on = tuple(parse_stored(fields, "restart_on").split())
    meta = AttemptMeta(
        allocation=allocation,
        epoch=parse_integer(fields, "epoch", 1, EPOCH_MAX),
        attempt=parse_integer(fields, "attempt", 0, EPOCH_MAX),
        job=_text(fields, "job"),
        grace_ms=round(task.termination_grace_period_seconds * 1000),
        on_disconnect=on_disconnect,
        digest=_digest({name: value for name, value in fields.items() if name not in _MAY_CHANGE}),
        oom_limit_bytes=memory_bytes or memory_request_bytes,
        priority=parse_integer({**defaults, **fields}, "priority", -PRIORITY_MAX, PRIORITY_MAX),
        active_deadline_ms=round((task.active_deadline_seconds or 0) * 1000),
        checks=parse_stored(fields, "checks"),
        is_pod=bool(fields.get("is_pod")),
        awaited=tuple(parse_stored(fields, "awaited").split()),
        retries=parse_integer({"retries": 0, **fields}, "retries", -1, EPOCH_MAX),
        pod=_text({"pod": "", **fields}, "pod"),
        restarts=parse_integer({"restarts": 0, **fields}, "restarts", 0, EPOCH_MAX),
        history=parse_stored(fields, "history"),
        restart_on=restart_on,
        address=_text({"address": "", **fields}, "address") if restart_on else "",
        stop_signal=parse_integer({"stop_signal": SIGTERM, **fields}, "stop_signal", 1, SIGNAL_MAX),
        driver=_text({"driver": PROCESS, **fields}, "driver"),
    )
    if task.realtime and meta.driver not in (PROCESS, OCI):
        raise BadSpec(f"the {meta.driver} driver cannot reserve real-time CPU")
    if meta.pod and meta.driver not in (PROCESS, OCI):
        raise BadSpec(f"the {meta.driver} driver cannot run a container of a pod")
    if meta.driver == PROCESS and fields.get("rootfs"):
        raise BadSpec("the process driver cannot use a rootfs")
    has_rootfs = meta.driver not in (PROCESS, WASM) or fields.get("rootfs")
    return Spec(
        meta=meta,
        task=task,
        agent_env=parse_environment(fields.get("agent_env", {}), "agent_env"),
        cpu_millicores=parse_integer(fields, "cpu_millicores", 0, AMOUNT_MAX),
        memory_bytes=memory_bytes,
        pids=parse_integer(fields, "pids", 0, AMOUNT_MAX),
        cpu_request_millicores=parse_integer({**defaults, **fields}, "cpu_request_millicores", 0, AMOUNT_MAX),
        incoming=bool(fields.get("incoming")),
        has_hidden_paths=bool(fields.get("has_hidden_paths")),
        memory_request_bytes=memory_request_bytes,
        cpus=_numbers(fields, "cpus", range(CPUS_MAX), CPUS_MAX - 1),
        io=_numbers(fields, "io", (0, 4), AMOUNT_MAX),
        shared=_numbers(fields, "shared", (0, 3), AMOUNT_MAX),
        devices=_devices(fields, "devices"),
        denied_devices=_devices(fields, "denied_devices"),
        network=_network(fields.get("network", "")),
        address=_address(fields.get("address", "")),
        gateway=_address(fields.get("gateway", "")),
        mtu=parse_integer({"mtu": 1500, **fields}, "mtu", 68, 65_535),
        hostname=_checked_string(fields.get("hostname", ""), "hostname"),
        host_aliases=_checked_string(fields.get("host_aliases", ""), "host_aliases"),
        domain=_checked_string(fields.get("domain", ""), "domain"),
        mounts=_mounts(fields.get("mounts", [])),
        user=_user(fields.get("user", {})),
        capabilities=_capabilities(fields.get("capabilities", list(CAPABILITIES))),
        read_only_root=bool(fields.get("read_only_root")),
        rootfs=_absolute_path(fields.get("rootfs"), "rootfs") if has_rootfs else "",
        layer=_absolute_path(fields["layer"], "layer") if "layer" in fields else "",
        sync_gate=_absolute_path(fields["sync_gate"], "sync_gate") if "sync_gate" in fields else "",
    )


def parse_stored(fields: dict[str, Any], name: str) -> str:
    """Return the optional text `fields[name]`, which the sandboxer stores for the agent. Raises BadSpec."""
    value = fields.get(name, "")
    if not isinstance(value, str) or len(value) > CHECKS_CHARS_MAX:
        raise BadSpec(f"{name} is not a string of at most {CHECKS_CHARS_MAX} characters")
    return value


def _task(value: Any) -> Task:
    if not isinstance(value, dict) or "command" not in value:
        raise BadSpec("task is not an object with a command")
    if unknown := [name for name in value if name not in TASK_FIELDS]:
        raise BadSpec(f"this sandboxer does not support the task field {unknown[0]!r}")
    return Task(**{_snake_case(name): TASK_FIELDS[name](item, name) for name, item in value.items()})


def _snake_case(name: str) -> str:
    return re.sub("([A-Z])", r"_\1", name).lower()


def _digest(fields: dict[str, Any]) -> str:
    if fields.get("confidential"):  # the digest is journaled, and would let a reader test guesses of a secret
        fields = {**fields, "task": {**fields["task"], "command": None, "env": None}}
    try:
        canonical = json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise BadSpec(f"spec is not JSON: {error}") from error
    return hashlib.blake2b(canonical, digest_size=8).hexdigest()


def _text(fields: dict[str, Any], name: str) -> str:
    return _checked_string(fields.get(name), name)


def _checked_string(value: Any, name: str) -> str:
    if not isinstance(value, str):
        raise BadSpec(f"{name} is not a string")
    if "\0" in value:
        raise BadSpec(f"{name} contains a NUL")
    try:
        size = len(value.encode())
    except UnicodeEncodeError as error:
        raise BadSpec(f"{name} is not valid Unicode") from error
    if size >= STRING_BYTES_MAX:
        raise BadSpec(f"{name} takes {size} bytes; the kernel allows {STRING_BYTES_MAX - 1}")
    return value


def parse_integer(fields: dict[str, Any], name: str, lowest: int, highest: int) -> int:
    """Return the integer `fields[name]`. Raises BadSpec unless it is from `lowest` to `highest`."""
    value = fields.get(name)
    if not isinstance(value, int) or isinstance(value, bool) or not lowest <= value <= highest:
        raise BadSpec(f"{name} is {value!r}, not an integer from {lowest} to {highest}")
    return value


def _numbers(
    fields: dict[str, Any], name: str, lengths: Container[int], highest: int, lowest: int = 0
) -> tuple[int, ...]:
    value = fields.get(name, [])
    if not isinstance(value, list) or len(value) not in lengths:
        raise BadSpec(f"{name} is not a list of the right length")
    return tuple(parse_integer({name: item}, name, lowest, highest) for item in value)


def _devices(fields: dict[str, Any], name: str) -> tuple[str, ...]:
    value = fields.get(name, [])
    if not isinstance(value, list) or len(value) > DEVICES_MAX:
        raise BadSpec(f"{name} is not a list of at most {DEVICES_MAX} paths")
    if not all(DEVICE_PATTERN.match(_checked_string(path, name)) for path in value):
        raise BadSpec(f"{name} has a path that is not under /dev")
    return tuple(value)


def _seconds(value: Any, name: str, highest_ms: int) -> float:
    if type(value) not in (int, float) or not 0 <= value * 1000 <= highest_ms:
        raise BadSpec(f"{name} is {value!r}, not a number from 0 to {highest_ms // 1000}")
    return float(value)


def parse_command(value: Any, name: str) -> tuple[str, ...]:
    """Validate an argument vector. Raises BadSpec."""
    if not isinstance(value, list) or not 1 <= len(value) <= ARGUMENTS_MAX:
        raise BadSpec(f"{name} is not a list of 1 to {ARGUMENTS_MAX} strings")
    command = tuple(_checked_string(item, name) for item in value)
    if not command[0]:
        raise BadSpec(f"{name} names no program")
    return command


def parse_environment(value: Any, name: str) -> dict[str, str]:
    """Validate environment variables. Raises BadSpec."""
    if not isinstance(value, dict) or len(value) > ENVIRONMENT_MAX:
        raise BadSpec(f"{name} is not an object of at most {ENVIRONMENT_MAX} strings")
    for variable, text in value.items():
        if not _checked_string(variable, name) or "=" in variable:
            raise BadSpec(f"{name} has a variable named {variable!r}")
        _checked_string(text, f"{name} {variable}")
    return dict(value)


def _absolute_path(value: Any, name: str) -> str:
    path = _checked_string(value, name)
    if not path.startswith("/"):
        raise BadSpec(f"{name} is not an absolute path")
    return path


def _realtime(value: Any, name: str) -> Realtime:
    if not isinstance(value, dict):
        raise BadSpec(f"{name} is not an object")
    fields = {"deadline_us": value.get("period_us"), **value}
    return Realtime(*(parse_integer(fields, key, 1, 1 << 32) for key in ("runtime_us", "deadline_us", "period_us")))


def _function(value: Any, name: str) -> Function:
    if not isinstance(value, dict):
        raise BadSpec(f"{name} is not an object")
    numbers = {
        key: parse_integer(value, key, 1, AMOUNT_MAX) for key in Function.__match_args__ if key != "loopback_only"
    }
    return Function(**numbers, loopback_only=value.get("loopback_only") is True)


def _ulimits(value: Any, name: str) -> tuple[Ulimit, ...]:
    if not isinstance(value, dict) or not value.keys() <= RLIMITS.keys():
        raise BadSpec(f"{name} is not an object with keys among {', '.join(RLIMITS)}")
    return tuple(Ulimit(key, *_numbers(value, key, (2,), (1 << 63) - 1, lowest=-1)) for key in value)


TASK_FIELDS: Final[dict[str, Callable[[Any, str], Any]]] = {
    "command": parse_command,
    "env": parse_environment,
    "terminationGracePeriodSeconds": lambda value, name: _seconds(value, name, GRACE_MS_MAX),
    "activeDeadlineSeconds": lambda value, name: _seconds(value, name, ACTIVE_DEADLINE_MS_MAX),
    "workingDir": _absolute_path,
    "realtime": _realtime,
    "function": _function,
    "ulimits": _ulimits,
    "dockerenv": lambda value, _: value is True,
}
"""The validator of each `Task` field, by its name in the job file."""


def _mounts(value: Any) -> tuple[Mount, ...]:
    if not isinstance(value, list) or len(value) > MOUNTS_MAX or not all(isinstance(mount, dict) for mount in value):
        raise BadSpec(f"mounts is not a list of at most {MOUNTS_MAX} objects")
    return tuple(
        Mount(
            _absolute_path(mount.get("source"), "a mount's source"),
            _absolute_path(mount.get("target"), "a mount's target"),
            bool(mount.get("read_only")),
            _checked_string(mount.get("sub_path", ""), "a mount's sub_path"),
            bool(mount.get("optional")),
        )
        for mount in value
    )


def _user(value: Any) -> User:
    groups = value.get("groups", []) if isinstance(value, dict) else None
    if not isinstance(groups, list) or len(groups) > GROUPS_MAX:
        raise BadSpec(f"user is not an object with at most {GROUPS_MAX} groups")
    ids = [value.get("uid", 0), value.get("gid", 0), *groups]
    if not all(type(number) is int and 0 <= number <= USER_ID_MAX for number in ids):
        raise BadSpec(f"user has an ID that is not an integer from 0 to {USER_ID_MAX}")
    return User(ids[0], ids[1], tuple(groups))


def _capabilities(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(name, str) and name in CAPABILITIES for name in value):
        raise BadSpec(f"capabilities is not a subset of {', '.join(CAPABILITIES)}")
    return tuple(dict.fromkeys(value))


def _network(value: Any) -> str:
    if value not in NETWORKS:
        raise BadSpec(f"network is {value!r}; expected host, none or bridge")
    return str(value)


def _address(value: Any) -> str:
    text = _checked_string(value, "address")
    try:
        return text and str(IPv4Address(text))
    except ValueError:
        raise BadSpec(f"address is {value!r}, not an IPv4 address") from None

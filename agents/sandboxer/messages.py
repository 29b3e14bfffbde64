"""The messages between the agent and the sandboxer. `protocol` describes how they travel.

The sandboxer is privileged, so the types of a request carry its limits, and `decode` enforces them. A sandboxer keeps
running while its agent is upgraded. A new field therefore needs a default, and unknown fields are ignored.
"""

from __future__ import annotations

import hashlib
import json
from functools import cached_property
from ipaddress import IPv4Address
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec import Meta, Struct, field, structs

from agents.sandboxer.spec import (
    CAPABILITIES,
    CPUS_MAX,
    DEVICE_PATTERN,
    GROUPS_MAX,
    OCI,
    PROCESS,
    RLIMITS,
    SIGTERM,
    USER_ID_MAX,
    WASM,
    Key,
)
from agents.sandboxer.stop_reasons import KILLED, STOPPED
from cluster.runtime.exits import EvictionLimit, Exit

EPOCH_MAX: Final = 1 << 62
AMOUNT_MAX: Final = 1 << 60
GRACE_MS_MAX: Final = 24 * 3600 * 1000
ACTIVE_DEADLINE_MS_MAX: Final = 1 << 40
PAUSE_MS_MAX: Final = 600_000
ENVIRONMENT_MAX: Final = 1024
STRING_BYTES_MAX: Final = 128 << 10
"""The kernel's limit on one argument (MAX_ARG_STRLEN, 32 pages)."""
_MAY_CHANGE: Final = ("priority", "retries", "restart_on", "history", "has_hidden_paths", "sync_gate")
"""The fields of a spec that may differ when a start is repeated."""

Allocation = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9./-]{0,209}\Z")]
"""Excludes underscores, so that `protocol.directory_name` is collision-free."""
Counter = Annotated[int, Meta(ge=0, le=EPOCH_MAX)]
Amount = Annotated[int, Meta(ge=0, le=AMOUNT_MAX)]
Positive = Annotated[int, Meta(ge=1, le=AMOUNT_MAX)]
Microseconds = Annotated[int, Meta(ge=1, le=1 << 32)]
RlimitValue = Annotated[int, Meta(ge=-1, le=(1 << 63) - 1)]
UserId = Annotated[int, Meta(ge=0, le=USER_ID_MAX)]
Cpu = Annotated[int, Meta(ge=0, lt=CPUS_MAX)]
AbsolutePath = Annotated[str, Meta(pattern="^/")]
Command = Annotated[tuple[str, ...], Meta(min_length=1, max_length=1024)]
VariableName = Annotated[str, Meta(pattern=r"^[^=]+\Z")]
Environment = Annotated[dict[VariableName, str], Meta(max_length=ENVIRONMENT_MAX)]
Device = Annotated[str, Meta(pattern=DEVICE_PATTERN.pattern)]
Devices = Annotated[tuple[Device, ...], Meta(max_length=512)]
Descriptors = tuple[Any, ...]
"""The transport fills these in, because they travel beside the JSON. In the simulator, they are objects."""
Stored = Annotated[str, Meta(max_length=16 << 10)]
"""Text that the sandboxer writes to its journal."""

_Message = TypeVar("_Message", bound=Struct)


class BadSpec(ValueError):
    """A request or workload spec is invalid."""


def decode(fields: object, kind: type[_Message]) -> _Message:
    """Convert a JSON object to a message. Raises BadSpec, which names the first invalid field."""
    try:
        return msgspec.convert(fields, kind)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise BadSpec(str(error)) from error


def _check_strings(value: object, name: str) -> None:
    """Raise BadSpec unless every string within `value` can be passed to a system call."""
    if isinstance(value, str):
        if "\0" in value:
            raise BadSpec(f"{name} contains a NUL")
        try:
            size = len(value.encode())
        except UnicodeEncodeError as error:
            raise BadSpec(f"{name} is not valid Unicode") from error
        if size >= STRING_BYTES_MAX:
            raise BadSpec(f"{name} takes {size} bytes; the kernel allows {STRING_BYTES_MAX - 1}")
    elif isinstance(value, dict):
        for key, member in value.items():
            _check_strings(key, name)
            _check_strings(member, f"{name}.{key}")
    elif isinstance(value, (list, tuple)):
        for element in value:
            _check_strings(element, name)


# -- the workload spec ----------------------------------------------------------------------------


class Realtime(Struct, frozen=True):
    """A SCHED_DEADLINE reservation for the main thread. The deadline defaults to the period."""

    runtime_us: Microseconds
    period_us: Microseconds
    deadline_us: Microseconds | None = None


class Function(Struct, frozen=True):
    """How the ``wasm`` driver serves a module over HTTP."""

    port: Positive
    timeout_ms: Positive
    memory_bytes: Positive
    """The limit of each instance."""
    body_bytes_max: Positive
    instances: Positive
    """The most instances, whether they run or wait in the warm pool."""
    loopback_only: bool = False
    allowed_hosts: Annotated[tuple[str, ...], Meta(max_length=1024)] = ()


class Ulimit(NamedTuple):
    """One of `RLIMITS`. -1 means unlimited."""

    name: str
    soft: int
    hard: int


class Task(Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """The process to run. The agent has resolved its image defaults and variables.

    Unknown fields are rejected here, so that an older sandboxer does not silently ignore a part of a job.
    """

    command: Command
    env: Environment = {}
    termination_grace_period_seconds: Annotated[float, Meta(ge=0, le=GRACE_MS_MAX / 1000)] = 5
    active_deadline_seconds: Annotated[float, Meta(ge=0, le=ACTIVE_DEADLINE_MS_MAX / 1000)] = 0
    working_dir: AbsolutePath | None = None
    realtime: Realtime | None = None
    function: Function | None = None
    ulimits_by_name: dict[str, tuple[RlimitValue, RlimitValue]] = field(default_factory=dict, name="ulimits")
    dockerenv: bool = False
    """Whether its image gets the file ``/.dockerenv``, by which programs detect that they run in a container."""

    @property
    def ulimits(self) -> tuple[Ulimit, ...]:
        """The resource limits that the job sets."""
        return tuple(Ulimit(name, soft, hard) for name, (soft, hard) in self.ulimits_by_name.items())


class Mount(Struct, frozen=True):
    """A bind mount of a file or directory of the node."""

    source: AbsolutePath
    target: AbsolutePath
    """The path inside the workload."""
    read_only: bool = False
    sub_path: str = ""
    """The part of `source` to mount. A workload may control it, so it must be resolved beneath `source`."""
    optional: bool = False
    """Whether to start without it on a node that has no mount namespaces."""
    pid_link: Annotated[str, Meta(pattern=r"^\w[\w.]*\Z")] | msgspec.UnsetType = msgspec.UNSET
    """A name in the directory that leads each process to a file of its own, which is named after its PID."""
    moved_from: AbsolutePath | msgspec.UnsetType = msgspec.UNSET
    """A file of the image that the workload must not find at that path any more."""


class User(Struct, frozen=True):
    """IDs inside the workload's user namespace. Add the node's ``uid_base`` to get the host's IDs."""

    uid: UserId = 0
    gid: UserId = 0
    groups: Annotated[tuple[UserId, ...], Meta(max_length=GROUPS_MAX)] = ()


ROOT: Final = User()


class AttemptMeta(Struct, frozen=True):
    """The part of a spec that is needed to supervise an attempt. The journal stores it with short keys."""

    allocation: str = field(name="a")
    epoch: int = field(name="e")
    attempt: int = field(name="n")
    job: str = field(name="j")
    grace_ms: int = field(name="g")
    on_disconnect: str = field(name="d")
    digest: str = field(name="h")
    """Hash of the whole spec, used to detect a repeated start with different contents."""
    active_deadline_ms: int = field(default=0, name="m")
    """The active deadline: how long the attempt may run. 0 means unlimited."""
    stop_signal: int = field(default=SIGTERM, name="s")
    """The number of the signal that asks the main process to exit."""
    driver: str = field(default=PROCESS, name="i")
    oom_limit_bytes: int = field(default=0, name="ol")
    """The memory limit, or else the request. The OOM kill order compares usage with it."""
    priority: int = field(default=0, name="op")
    checks: str = field(default="", name="c")
    """The agent's description of the attempt's probes and hooks. It is only stored and handed back."""
    is_pod: bool = False
    """Whether it runs no command, and only holds the network of its containers."""
    awaited: tuple[str, ...] = ()
    """For a pod that can finish: the containers whose exits finish it."""
    retries: int = 0
    """How many failures of those containers the agent retries, or -1 for any number."""
    pod: str = ""
    """The allocation whose attempt of the same epoch it is a container of, or ""."""
    restart_on: tuple[str, ...] = ()
    """For an attempt with one container: the kinds of exit, such as `events.FAILURE`, that do not end the attempt."""
    address: str = ""
    """With `restart_on`, the address that the attempt keeps between two runs."""
    restarts: int = 0
    """How many runs of this container came before."""
    history: str = ""
    """The agent's summary of those runs. It is only stored and handed back."""

    @property
    def key(self) -> Key:
        """(allocation, epoch)"""
        return (self.allocation, self.epoch)

    @property
    def pod_key(self) -> Key:
        """The key of its pod. Without a pod, no attempt has this key."""
        return (self.pod, self.epoch)


class Spec(Struct, frozen=True, kw_only=True, dict=True):
    """Everything needed to start a workload. Create it with `parse`. A resource limit of 0 means unlimited."""

    # `AttemptMeta` explains this group of fields. `awaited` and `restart_on` are lists separated by spaces.
    allocation: Allocation
    epoch: Annotated[int, Meta(ge=1, le=EPOCH_MAX)]
    attempt: Counter
    job: str
    on_disconnect: Literal["replace", "keep", "stop"]
    digest: str = ""
    stop_signal: Annotated[int, Meta(ge=1, le=64)] = SIGTERM
    driver: str = PROCESS
    priority: Annotated[int, Meta(ge=-1_000_000_000, le=1_000_000_000)] = 0
    checks: Stored = ""
    is_pod: bool = False
    awaited: Stored = ""
    retries: Annotated[int, Meta(ge=-1, le=EPOCH_MAX)] = 0
    pod: str = ""
    restarts: Counter = 0
    history: Stored = ""
    restart_on: Stored = ""

    task: Task
    agent_env: Environment = {}
    """Variables that the agent sets, such as the fencing token. They override the task's."""
    cpu_millicores: Amount
    memory_bytes: Amount
    pids: Amount
    cpu_request_millicores: Amount = 0
    """The CPU request, which sets its share under contention. 0 means none."""
    memory_request_bytes: Amount = 0
    """The memory request, which sets its OOM priority. 0 means none."""
    incoming: bool = False
    """Whether it is the destination of a live migration, which does not run before it is resumed."""
    has_hidden_paths: bool = False
    """Whether its program's name or a mount contains the value of a variable, which an error must not show."""
    network: Literal["", "host", "none", "bridge"] = ""
    """Empty means bridge if the node supports it, and host otherwise."""
    address: str = ""
    """The bridge address that the agent has chosen."""
    gateway: str = ""
    mtu: Annotated[int, Meta(ge=68, le=65_535)] = 1500
    hostname: str = ""
    """Replaces the hostname that follows from the allocation."""
    host_aliases: str = ""
    """Lines to append to ``/etc/hosts``."""
    domain: str = ""
    """The domain that follows the hostname in the workload's full name."""
    mounts: Annotated[tuple[Mount, ...], Meta(max_length=128)] = ()
    user: User = ROOT
    capabilities: tuple[str, ...] = tuple(CAPABILITIES)
    """Names without ``CAP_``. They apply only inside a user namespace."""
    read_only_root: bool = False
    rootfs: str = ""
    """The directory of the unpacked image. ``process`` cannot use one, and ``wasm`` does not need one."""
    layer: AbsolutePath = ""
    """A directory that keeps what the workload writes to `rootfs` for its next run. Empty to start afresh."""
    cpus: Annotated[tuple[Cpu, ...], Meta(max_length=CPUS_MAX - 1)] = ()
    """The workload's exclusive CPUs."""
    mems: Annotated[tuple[Cpu, ...], Meta(max_length=CPUS_MAX)] = ()
    """The NUMA nodes to which the memory of a workload with `cpus` is bound. Empty allows all."""
    io: tuple[Amount, ...] = ()
    """Empty, or the limits per disk and second: bytes read, bytes written, reads, writes."""
    devices: Devices = ()
    """The node's device nodes that it sees besides the standard ones."""
    denied_devices: Devices = ()
    """The device nodes that its cgroup may not open."""
    shared: tuple[Amount, ...] = ()
    """Empty, or what a pod's containers share: the CPU limit, the memory limit and the CPU request."""
    sync_gate: AbsolutePath = ""
    """The socket of the gate that intercepts its syncs for a chaos experiment, or ""."""

    @cached_property
    def meta(self) -> AttemptMeta:
        """The part of the spec that outlives the start."""
        restart_on = tuple(self.restart_on.split())
        return AttemptMeta(
            allocation=self.allocation,
            epoch=self.epoch,
            attempt=self.attempt,
            job=self.job,
            grace_ms=round(self.task.termination_grace_period_seconds * 1000),
            on_disconnect=self.on_disconnect,
            digest=self.digest,
            active_deadline_ms=round(self.task.active_deadline_seconds * 1000),
            stop_signal=self.stop_signal,
            driver=self.driver,
            oom_limit_bytes=self.memory_bytes or self.memory_request_bytes,
            priority=self.priority,
            checks=self.checks,
            is_pod=self.is_pod,
            awaited=tuple(self.awaited.split()),
            retries=self.retries,
            pod=self.pod,
            restarts=self.restarts,
            history=self.history,
            restart_on=restart_on,
            address=self.address if restart_on else "",
        )


def parse(fields: Any) -> Spec:
    """Validate the ``spec`` of a start request, and compute its digest. Raises BadSpec."""
    try:
        _check_strings(fields, "spec")
        spec = decode(fields, Spec)
        digest = _digest(fields)
    except RecursionError:
        raise BadSpec("spec is nested too deeply") from None
    _check_values(spec)
    _check_driver(spec)
    return structs.replace(spec, digest=digest, capabilities=tuple(dict.fromkeys(spec.capabilities)))


def _check_values(spec: Spec) -> None:
    """Enforce the rules that the types of the fields do not express."""
    if not spec.task.command[0]:
        raise BadSpec("command names no program")
    if not spec.task.ulimits_by_name.keys() <= RLIMITS.keys():
        raise BadSpec(f"ulimits has a key that is not among {', '.join(RLIMITS)}")
    if not all(name in CAPABILITIES for name in spec.capabilities):
        raise BadSpec(f"capabilities is not a subset of {', '.join(CAPABILITIES)}")
    if len(spec.io) not in (0, 4) or len(spec.shared) not in (0, 3):
        raise BadSpec("io or shared is not a list of the right length")
    for address in filter(None, (spec.address, spec.gateway)):
        try:
            IPv4Address(address)
        except ValueError:
            raise BadSpec(f"address is {address!r}, not an IPv4 address") from None


def _check_driver(spec: Spec) -> None:
    if spec.task.realtime and spec.driver not in (PROCESS, OCI):
        raise BadSpec(f"the {spec.driver} driver cannot reserve real-time CPU")
    if spec.pod and spec.driver not in (PROCESS, OCI):
        raise BadSpec(f"the {spec.driver} driver cannot run a container of a pod")
    if spec.rootfs and spec.driver == PROCESS:
        raise BadSpec("the process driver cannot use a rootfs")
    needs_rootfs = spec.driver not in (PROCESS, WASM)
    if (needs_rootfs or spec.rootfs) and not spec.rootfs.startswith("/"):
        raise BadSpec("rootfs is not an absolute path")


def _digest(fields: dict[str, Any]) -> str:
    """Hash a spec as it was sent. Hashing the `Spec` would let a new default change the digest of a running attempt."""
    fixed = {name: value for name, value in fields.items() if name not in _MAY_CHANGE}
    if fields.get("confidential"):  # the digest is journaled, and would let a reader test guesses of a secret
        fixed["task"] = {**fields["task"], "command": None, "env": None}
    canonical = json.dumps(fixed, sort_keys=True, separators=(",", ":")).encode()
    return hashlib.blake2b(canonical, digest_size=8).hexdigest()


# -- responses and events -------------------------------------------------------------------------


class Health(Struct, frozen=True):
    """The result of an attempt's probes. The agent runs them, and the sandboxer only keeps the result."""

    started: bool
    """Whether the startup probe has succeeded."""
    ready: bool
    failure: str = ""
    """The last failure of any probe."""
    migration: str = ""
    """The attempt's state in a live migration, or "". The sandboxer sets it, and ignores probes meanwhile."""
    post_start_pending: bool = False
    """Whether the `postStart` hook has yet to succeed."""
    containers: str = ""
    """For a pod, or an attempt that is handed back, the agent's description of its containers."""
    outcome: Exit | None = None
    """For a pod whose containers have ended it: the exit to report, whatever then ends its own process."""
    fault_stop: bool = False
    """Whether a chaos fault has begun a graceful stop. The run then ends as KILLED, even if `preStop` makes it exit."""


class SandboxerHello(Struct, frozen=True):
    """The sandboxer's response to ``hello``: its identity and isolation level."""

    protocol: int
    incarnation: str
    pid: int
    boot_id: str
    node: str
    cluster: str
    isolation: str
    """For example ``cgroup-v2 + pid,mount,uts,ipc,user namespaces + seccomp + network bridge``, or ``degraded``."""
    isolation_why: str
    sequence: int
    bridge_error: str = ""
    """Why bridge networking is unavailable, or "" if it works."""
    uid_base: int = 0
    """The host UID and GID of a workload's root. 0 if workloads have no range of their own."""
    controllers: tuple[str, ...] | None = None
    """The optional cgroup controllers that work: ``cpuset``, ``io``, ``devices``. None in the simulator."""
    drivers: dict[str, str] = {}
    """For each driver: "" if it works on this node, or else the reason and what to install."""
    driver_costs: dict[str, tuple[int, int]] = {}
    """The start time in milliseconds and the memory in KiB that each driver's smoke run measured."""
    driver_packages: dict[str, str] = {}
    """The package to install, for each driver that lacks one."""


class WorkloadRecord(Struct, frozen=True):
    """The sandboxer's record of one attempt. `state` is starting, running, stopping or exited."""

    allocation: str
    epoch: int
    attempt: int
    job: str
    state: str
    pid: int
    """PID on the host, or 0 before the start."""
    cgroup: str
    output: str
    """Directory of the files ``stdout`` and ``stderr``."""
    sequence: int
    adopted: bool
    oom_kills: int
    started_unix_ms: int
    exit: Exit | None
    address: str = ""
    """The workload's IP address on the node's bridge. Empty without a bridge, and after the exit."""
    checks: str = ""
    """The encoded `agents.prestart.checks.Checks`. Empty after the exit."""
    health: Health | None = None
    """None until the agent has reported one."""
    migration_method: str = ""
    """How its driver migrates a running workload, or "" if it cannot."""
    is_pod: bool = False
    """Whether it only holds the network of its containers, which have records of their own."""
    restarts: int = 0
    """How many runs of the container came before."""
    history: str = ""
    """The encoded `restart_rules.History` of those runs."""
    paused: bool = False
    """Whether `SandboxClient.pause` has frozen it."""
    awaits_restart: bool = False
    """Whether the attempt goes on although its only container has exited. It keeps its `address` meanwhile."""
    ran_ms: int = 0
    """After the exit, how long the run lasted."""
    stop_reason: str = ""
    """The first reason for which it was sent its stop signal, if any."""
    on_disconnect: str = ""

    @property
    def is_stopping_for_fault(self) -> bool:
        """Whether a chaos fault is ending this run."""
        is_announced = self.health is not None and self.health.fault_stop
        return self.exit is None and (is_announced or self.stop_reason == KILLED)


class WorkloadEvent(Struct, frozen=True):
    """A change to an attempt. `kind` is started, health, stopping, oom, exited, adopted or finished.

    An attempt is *finished* when it ends while it awaits a restart.
    """

    kind: str = field(name="ev")
    sequence: int
    record: WorkloadRecord


class Usage(Struct, frozen=True):
    """Resource usage: (cumulative cpu_ns, memory_bytes, pids) per allocation, and the node's (cpu_ns, memory_bytes)."""

    workloads: dict[str, tuple[int, int, int]]
    node: tuple[int, int]
    throttling: dict[str, tuple[int, int]] = {}
    """The cumulative (periods, throttled periods) of each allocation's CPU limit."""
    stalled_us: dict[str, tuple[int, int, int]] = {}
    """For how long some process of each allocation has waited for (CPU, memory, I/O)."""
    node_stalled_us: tuple[int, int, int] = (0, 0, 0)
    """For how long some process of any workload has waited for (CPU, memory, I/O)."""


# -- requests -------------------------------------------------------------------------------------


class Request(Struct, frozen=True, tag_field="op", tag=str.lower):
    """A request. Its ``op`` is the class's name in lower case. The response is empty unless stated otherwise."""


class AttemptRequest(Request, frozen=True):
    """A request about one attempt."""

    allocation: Allocation
    epoch: Counter

    @property
    def key(self) -> Key:
        """(allocation, epoch)"""
        return (self.allocation, self.epoch)


class Hello(Request, frozen=True):
    """Open a connection. The response is a `SandboxerHello`."""

    protocol: int


class Start(Request, frozen=True):
    """Start an attempt. The response has its ``record``, and comes after exec has succeeded or failed."""

    spec: dict[str, Any]
    """The fields of a `Spec`. They stay a dictionary until `parse`, because the digest depends on which are present."""
    registration: Counter = 0


class Renew(Request, frozen=True):
    """Extend the node's lease. The deadline is on CLOCK_BOOTTIME."""

    deadline_ns: Counter
    registration: Counter


class Stop(AttemptRequest, frozen=True):
    """Fence and stop an allocation. The response has its ``record`` or null, and an event reports the exit later."""

    grace_ms: Annotated[int, Meta(ge=0, le=GRACE_MS_MAX)] | None = None
    eviction: str = ""
    """The message that goes with `limit`."""
    reason: str = STOPPED
    limit: EvictionLimit | None = None
    """The limit that the attempt exceeded, if this is an eviction."""


class Exec(AttemptRequest, frozen=True):
    """Run a command inside an attempt, with `fds` as its stdio. The response has its exit ``status``."""

    argv: Command
    fds: Descriptors = ()
    tty: bool = False
    env: Environment = {}

    def check(self) -> None:
        """Raise BadSpec unless the kernel can accept the command, its stdio and its environment."""
        if len(self.fds) != 3:
            raise BadSpec("exec needs three descriptors")
        if not self.argv[0]:
            raise BadSpec("argv names no program")
        _check_strings(self.argv, "argv")
        _check_strings(self.env, "env")


class Migrate(AttemptRequest, frozen=True):
    """Carry out a step of a live migration, whose stream is in `fds`. The response has ``paused_ms``."""

    action: str
    fds: Descriptors = ()


class Pause(AttemptRequest, frozen=True):
    """Freeze an attempt. A duration of 0 thaws it."""

    duration_ms: Annotated[int, Meta(ge=0, le=PAUSE_MS_MAX)]


class SetHealth(AttemptRequest, frozen=True, tag="health"):
    """Store the result of an attempt's probes. The fields are those of `Health` that the agent decides."""

    started: bool = False
    ready: bool = False
    failure: str = ""
    post_start_pending: bool = False
    containers: Stored = ""
    outcome: Exit | None = None
    fault_stop: bool = False


class Anonymous(AttemptRequest, frozen=True):
    """Ask for an attempt's memory without files. The response has ``bytes``."""


class Forget(AttemptRequest, frozen=True):
    """Delete an exited attempt's record and output."""


class Cancel(Request, frozen=True):
    """Cancel the `Exec` or `Migrate` request with this ID, as disconnecting does."""

    request: Counter


class Limit(Request, frozen=True):
    """Limit the PIDs of all workloads together."""

    pids: Annotated[int, Meta(ge=1, le=4_194_304)]


class SelfTest(Request, frozen=True, tag="test"):
    """Ask why workloads cannot start. The response has the ``problem``, which is "" if they can."""

    thorough: bool = False


class List(Request, frozen=True):
    """Ask for all attempts. The response has their ``records``."""


class GetUsage(Request, frozen=True, tag="usage"):
    """Ask for the `Usage`."""


class Shutdown(Request, frozen=True):
    """End the sandboxer. With `stop_workloads`, the response comes after they have stopped."""

    stop_workloads: bool = True

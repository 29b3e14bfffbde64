"""The task: the job fields that describe the process to run on a node.

A field that only the node needs is declared here and nowhere else in the scheduler. `JobSpec` inherits it, and the log,
the state and the agent protocol carry the whole `Task` under the job file's names. Fields follow Kubernetes' container
and pod specs.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct, field

from cluster.serialization.decoding import reuse_integer_defaults
from scheduler.model.redaction import SENSITIVE, SENSITIVE_QUERY, redacted
from scheduler.model.units import parse_cpu_millicores, parse_memory_bytes

COMMAND_ARGUMENTS_MAX = 256
ENVIRONMENT_MAX = 256
GRACE_S_MAX = 3_600
RETRIES_MAX = 10_000
ACTIVE_DEADLINE_S_MAX = 31_536_000
VOLUMES_MAX = 32
INIT_CONTAINERS_MAX = 8
CONTAINERS_MAX = 8
KEYS_MAX = 256
ANNOTATIONS_MAX = 64
PROJECTION_SOURCES_MAX = 16
NAMESERVERS_MAX = 3
USER_ID_MAX = 65_535
SUPPLEMENTAL_GROUPS_MAX = 32
FUNCTION_INSTANCES_MAX = 64
FUNCTION_HOSTS_MAX = 64
FUNCTION_REQUESTS_MAX = 50
"""How many outbound HTTP requests one instance of a function may make."""
FUNCTION_SERVER_BYTES = 16 << 20
"""The part of a function's memory request that is set aside for its HTTP server and compiled code."""
CHECKS_BYTES_MAX = 8_192
"""Limit on the JSON of a container's probes and hooks together."""

NAME_PATTERN = r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$(?!\n)"
"""``$`` alone would let a trailing newline pass."""
Name = Annotated[str, Meta(pattern=NAME_PATTERN, max_length=63, description="DNS label, RFC 1123")]
ObjectName = Annotated[
    str,
    Meta(pattern=r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$(?!\n)", max_length=128, description="a name such as db-password"),
]
"""The name of a secret, config map or local volume."""
VolumeName = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9.-]*$(?!\n)", max_length=140)]
"""An `ObjectName`, possibly followed by an allocation's index."""
DataKey = Annotated[
    str, Meta(pattern=r"^(?!\.\.|\.$)[-._a-zA-Z0-9]+$(?!\n)", max_length=253, description="a key such as nginx.conf")
]
AnnotationKey = Annotated[
    str,
    Meta(
        pattern=r"^([A-Za-z0-9][-.A-Za-z0-9]*/)?[A-Za-z0-9][-._A-Za-z0-9]*$(?!\n)",
        max_length=317,
        description="a key such as checksum/config",
    ),
]
Quantity = Annotated[str, Meta(max_length=32, description="Kubernetes quantity, such as 250m or 64Mi")]
PortNumber = Annotated[int, Meta(ge=1, le=65535)]
Text = Annotated[str, Meta(max_length=32_768)]
SensitiveText = Annotated[Text, SENSITIVE]
Arguments = Annotated[tuple[Text, ...], Meta(max_length=COMMAND_ARGUMENTS_MAX)]
AbsolutePath = Annotated[
    str, Meta(pattern="^/", max_length=1024, description="an absolute path of at most 1024 characters, such as /srv")
]
RelativePath = Annotated[
    str,
    Meta(pattern=r"^(?!/)(?!([\s\S]*/)?\.\.(/|$))", max_length=1024, description="a relative path without `..`"),
]
UserId = Annotated[int, Meta(ge=0, le=USER_ID_MAX)]
GroupName = Annotated[str, Meta(pattern=r"^[-.\w]+$(?!\n)", max_length=64)]
FileMode = Annotated[int, Meta(ge=0, le=0o777)]
DomainName = Annotated[
    str, Meta(pattern=r"^[-._a-zA-Z0-9]+$(?!\n)", max_length=253, description="a name such as db.example.com")
]
HostName = Annotated[
    str,
    Meta(pattern=r"^[_a-zA-Z0-9][-._a-zA-Z0-9]*$(?!\n)", max_length=64, description="a name of up to 64 characters"),
]
IpAddress = Annotated[
    str, Meta(pattern=r"^[.:0-9a-fA-F]+$(?!\n)", max_length=45, description="an IP address such as 192.0.2.1")
]
AllowedHost = Annotated[str, Meta(pattern=r"^[-_.:/*a-zA-Z0-9]+$(?!\n)", max_length=300)]
FieldPath = Annotated[
    str,
    Meta(
        pattern=r"^(metadata\.(name|namespace|uid|(labels|annotations)(\['[-./_a-zA-Z0-9]+'\])?)"
        r"|spec\.nodeName|status\.(host|pod)IPs?)$(?!\n)",
        max_length=350,
        description="metadata.name, metadata.namespace, metadata.uid, metadata.labels['KEY'], "
        "metadata.annotations['KEY'], spec.nodeName, status.hostIP or status.podIP",
    ),
]
Seconds = Annotated[int, Meta(ge=0, le=GRACE_S_MAX)]
StopSignal = Literal["SIGTERM", "SIGINT", "SIGQUIT", "SIGHUP", "SIGABRT", "SIGKILL", "SIGUSR1", "SIGUSR2", "SIGWINCH"]
UlimitName = Literal[
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nofile",
    "nproc",
    "rss",
    "sigpending",
    "stack",
]
UlimitValue = Annotated[int, Meta(ge=-1, le=(1 << 63) - 1, description="a number, or -1 for unlimited")]

GRACE_DEFAULT_S = 5


class _Fields(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True, rename="camel"):
    """Options shared by the parts of a task."""


class Reference(_Fields, frozen=True):
    """A secret or config map in the job's namespace."""

    name: ObjectName
    """The name of the secret or config map."""
    optional: bool = False
    """Start the workload even if it does not exist."""


class KeyReference(_Fields, frozen=True):
    """One value of a secret or config map in the job's namespace."""

    name: ObjectName
    """The name of the secret or config map."""
    key: DataKey
    """The key of the value."""
    optional: bool = False
    """Leave the variable unset if the value does not exist."""


class FieldReference(_Fields, frozen=True):
    """A fact about the allocation, as in Kubernetes' downward API."""

    field_path: FieldPath
    """The fact. `metadata.name` is `JOB-INDEX`, and `status.podIP` is the allocation's address."""


class ResourceFieldReference(_Fields, frozen=True):
    """A request or limit of a container, as a whole number that is rounded up."""

    resource: Literal[
        "requests.cpu",
        "requests.memory",
        "requests.ephemeral-storage",
        "limits.cpu",
        "limits.memory",
        "limits.ephemeral-storage",
    ]
    """The amount. A limit that is not set is the node's capacity."""
    divisor: Quantity = "1"
    """The unit, such as `1m` or `1Mi`. Default: cores or bytes."""
    container_name: Name | None = None
    """The container. Default: the one that gets the value."""

    @property
    def divisor_amount(self) -> int:
        """`divisor` in millicores or bytes. Raises UnitError."""
        parse = parse_cpu_millicores if self.resource.endswith(".cpu") else parse_memory_bytes
        return parse(self.divisor)


class EnvSource(_Fields, frozen=True):
    """The source of a variable's value. Set exactly one field."""

    secret_key_ref: KeyReference | None = None
    """A value of a secret."""
    config_map_key_ref: KeyReference | None = None
    """A value of a config map."""
    field_ref: FieldReference | None = None
    """A fact about the allocation."""
    resource_field_ref: ResourceFieldReference | None = None
    """A request or limit."""


class EnvFrom(_Fields, frozen=True):
    """Make a variable from every key of a secret or a config map. Set exactly one of them."""

    secret_ref: Reference | None = None
    """The secret."""
    config_map_ref: Reference | None = None
    """The config map."""
    prefix: Annotated[str, Meta(pattern=r"^\w*$(?!\n)", max_length=64)] = ""
    """Text to put before each variable's name."""


class Capabilities(_Fields, frozen=True):
    """Linux capabilities inside the workload's user namespace."""

    drop: Annotated[tuple[Annotated[str, Meta(max_length=32)], ...], Meta(max_length=64)] = ()
    """Capabilities to remove from the default set, such as `NET_RAW` or `ALL`."""
    add: Annotated[tuple[Annotated[str, Meta(max_length=32)], ...], Meta(max_length=64)] = ()
    """Capabilities to keep despite `drop`. Only capabilities in the default set are allowed."""


class SecurityContext(_Fields, frozen=True):
    """The user and privileges of a process inside its sandbox."""

    run_as_user: UserId | None = None
    """The UID. Default: the image's user, or 0."""
    run_as_group: UserId | None = None
    """The primary GID. Default: the user's group."""
    run_as_non_root: bool = False
    """Fail to start instead of running as UID 0."""
    fs_group: UserId | None = None
    """A supplementary group that owns the volumes and may write to them."""
    read_only_root_filesystem: bool = False
    """Mount the image read-only."""
    capabilities: Capabilities | None = None
    """Changes to the default capabilities."""
    user: Annotated[str, Meta(pattern=r"^[-.\w]+(:[-.\w]+)?$(?!\n)", max_length=128)] | None = None
    """`USER[:GROUP]` by name or number, as in a Dockerfile. It replaces the image's `USER`."""
    supplemental_groups: Annotated[tuple[UserId, ...], Meta(max_length=SUPPLEMENTAL_GROUPS_MAX)] = ()
    """Further GIDs of the process."""
    supplemental_groups_policy: Literal["Merge", "Strict"] = "Merge"
    """With `Strict`, the process does not get the groups that the image's `/etc/group` lists for its user."""
    group_add: Annotated[tuple[GroupName, ...], Meta(max_length=SUPPLEMENTAL_GROUPS_MAX)] = field(
        default=(), name="group_add"
    )
    """Further groups of the process, by their names in the image's `/etc/group`."""


class EmptyDir(_Fields, frozen=True):
    """A directory that starts empty. It is deleted with the attempt, unless that restarts in place."""

    medium: Literal["", "Memory"] = ""
    """`Memory` uses a tmpfs, which counts against the memory limit."""
    size_limit: Quantity | None = None
    """The most that it may hold."""


class HostPath(_Fields, frozen=True):
    """A file or directory of the node. The agent's allow-list must include it."""

    path: AbsolutePath
    """The path on the node."""
    type: Literal["", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"] = ""
    """What must exist at the path, or is created there."""


class LocalVolume(_Fields, frozen=True):
    """A named directory on one node. It is created on first use and outlives the job."""

    name: ObjectName
    """The volume's name within the namespace."""
    per_allocation: bool = field(default=False, name="per_allocation")
    """Give each allocation its own volume, named `NAME-INDEX`."""
    shared: bool = False
    """Write to it beside other allocations on its node. The job neither waits for a writer nor keeps one out."""


class ImageVolume(_Fields, frozen=True):
    """The files of a container image, read-only."""

    reference: Annotated[str, Meta(min_length=1, max_length=512)]
    """The image, as in `image`."""
    pull_policy: Literal["IfNotPresent", "Always", "Never"] | None = None
    """Like `imagePullPolicy`."""


class KeyToPath(_Fields, frozen=True):
    """The file for one key of a secret or config map."""

    key: DataKey
    """The key."""
    path: RelativePath
    """The file's path within the volume."""
    mode: FileMode | None = None
    """The file's permissions. Default: `defaultMode`."""


class ConfigMapVolume(_Fields, frozen=True):
    """A read-only directory with one file per key of a config map."""

    name: ObjectName
    """The config map."""
    items: Annotated[tuple[KeyToPath, ...], Meta(max_length=KEYS_MAX)] = ()
    """The keys to include. Default: all."""
    default_mode: FileMode = 0o644
    """The files' permissions."""
    optional: bool = False
    """Start the workload even if the config map does not exist."""

    def __post_init__(self) -> None:
        reuse_integer_defaults(self)


class SecretVolume(_Fields, frozen=True):
    """A read-only directory in memory with one file per key of a secret."""

    secret_name: ObjectName
    """The secret."""
    items: Annotated[tuple[KeyToPath, ...], Meta(max_length=KEYS_MAX)] = ()
    """The keys to include. Default: all."""
    default_mode: FileMode = 0o644
    """The files' permissions."""
    optional: bool = False
    """Start the workload even if the secret does not exist."""

    def __post_init__(self) -> None:
        reuse_integer_defaults(self)


class DownwardFile(_Fields, frozen=True):
    """A file with a fact about the allocation. Set exactly one of `fieldRef` and `resourceFieldRef`."""

    path: RelativePath
    """The file's path within the volume."""
    field_ref: FieldReference | None = None
    """A fact. `metadata.labels` and `metadata.annotations` give one line `key="value"` for each entry."""
    resource_field_ref: ResourceFieldReference | None = None
    """A request or limit."""
    mode: FileMode | None = None
    """The file's permissions. Default: `defaultMode`."""


class DownwardFiles(_Fields, frozen=True):
    """Files with facts about the allocation."""

    items: Annotated[tuple[DownwardFile, ...], Meta(max_length=KEYS_MAX)] = ()
    """The files."""


class DownwardVolume(DownwardFiles, frozen=True):
    """A read-only directory with facts about the allocation."""

    default_mode: FileMode = 0o644
    """The files' permissions."""

    def __post_init__(self) -> None:
        reuse_integer_defaults(self)


class ObjectFiles(Reference, frozen=True):
    """One file per key of a secret or config map."""

    items: Annotated[tuple[KeyToPath, ...], Meta(max_length=KEYS_MAX)] = ()
    """The keys to include. Default: all."""


class Projection(_Fields, frozen=True):
    """Some files of a projected volume. Set exactly one field."""

    secret: ObjectFiles | None = None
    """Files from a secret."""
    config_map: ObjectFiles | None = None
    """Files from a config map."""
    downward_api: DownwardFiles | None = field(default=None, name="downwardAPI")
    """Files with facts about the allocation."""


class ProjectedVolume(_Fields, frozen=True):
    """A read-only directory in memory with the files of several sources."""

    sources: Annotated[tuple[Projection, ...], Meta(max_length=PROJECTION_SOURCES_MAX)] = ()
    """Where the files come from. If two have the same path, the later one wins."""
    default_mode: FileMode = 0o644
    """The files' permissions."""

    def __post_init__(self) -> None:
        reuse_integer_defaults(self)


class Volume(_Fields, frozen=True):
    """Storage that `volumeMounts` can refer to. Set exactly one source."""

    name: Name
    """The name that `volumeMounts` uses."""
    empty_dir: EmptyDir | None = None
    """A temporary directory."""
    host_path: HostPath | None = None
    """A path of the node."""
    local: LocalVolume | None = None
    """A named volume that keeps its data."""
    config_map: ConfigMapVolume | None = None
    """Files from a config map."""
    secret: SecretVolume | None = None
    """Files from a secret."""
    downward_api: DownwardVolume | None = field(default=None, name="downwardAPI")
    """Files with facts about the allocation."""
    projected: ProjectedVolume | None = None
    """Files from several secrets, config maps and facts."""
    image: ImageVolume | None = None
    """Files from an image."""

    def as_projected(self) -> ProjectedVolume | None:
        """Return a volume of files that the agent writes in its general form, or None for other volumes."""
        if secret := self.secret:
            files = ObjectFiles(secret.secret_name, secret.optional, secret.items)
            return ProjectedVolume((Projection(secret=files),), secret.default_mode)
        if config_map := self.config_map:
            files = ObjectFiles(config_map.name, config_map.optional, config_map.items)
            return ProjectedVolume((Projection(config_map=files),), config_map.default_mode)
        if downward := self.downward_api:
            return ProjectedVolume((Projection(downward_api=downward),), downward.default_mode)
        return self.projected


class VolumeMount(_Fields, frozen=True):
    """Where a volume appears in the workload's file system."""

    name: Name
    """The name of an entry in `volumes`."""
    mount_path: AbsolutePath
    """The path inside the workload."""
    sub_path: RelativePath = ""
    """Mount only this file or directory of the volume."""
    read_only: bool = False
    """Refuse writes."""
    sub_path_expr: RelativePath = ""
    """Like `subPath`, but `$(NAME)` is replaced with that variable."""
    copy_from_image: bool = field(default=False, name="copy_from_image")
    """If the volume is empty, first copy the image's files at `mountPath` into it, as Docker does."""
    copy_from: Name | None = field(default=None, name="copy_from")
    """A config map or secret in `volumes` to copy into this local volume. Later starts copy only what changed in it."""


class HostAlias(_Fields, frozen=True):
    """A line of `/etc/hosts`."""

    ip: IpAddress
    """The address."""
    hostnames: Annotated[tuple[DomainName, ...], Meta(max_length=32)] = ()
    """The host names for the address."""


class DnsOption(_Fields, frozen=True):
    """An option of resolv.conf(5)."""

    name: Annotated[str, Meta(pattern=r"^[-_a-zA-Z0-9]+$(?!\n)", max_length=64)]
    """The option, such as `ndots`."""
    value: Annotated[str, Meta(pattern=r"^[-._a-zA-Z0-9]*$(?!\n)", max_length=64)] | None = None
    """The option's value as text, such as `"2"`."""


class DnsConfig(_Fields, frozen=True):
    """Additions to the `/etc/resolv.conf` that `dnsPolicy` selects."""

    nameservers: Annotated[tuple[IpAddress, ...], Meta(max_length=NAMESERVERS_MAX)] = ()
    """Servers to ask after those of the policy. Only the first three of all are used."""
    searches: Annotated[tuple[DomainName, ...], Meta(max_length=32)] = ()
    """Domains to append to the search list."""
    options: Annotated[tuple[DnsOption, ...], Meta(max_length=32)] = ()
    """Options, which replace those of the same name."""


class DockerNetwork(_Fields, frozen=True):
    """A scope for names within the namespace. It does not restrict connections."""

    name: DomainName
    """Docker's name for the network, such as `shop_default`. Every name also resolves with this suffix."""
    aliases: Annotated[tuple[DomainName, ...], Meta(max_length=32)] = ()
    """Further names of the job on this network. Several jobs can share one."""


class DockerNames(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The names of a Compose service. They resolve to the allocations' own addresses, ready or not."""

    project: DomainName
    """The Compose project."""
    service: DomainName
    """The service's name as written."""
    container_name: DomainName | None = None
    """The name that a reverse lookup returns. Default: `PROJECT-SERVICE-NUMBER`, counted from 1."""
    hostname: HostName | None = None
    """The hostname, which may have dots. Default: `JOB-INDEX`."""
    domainname: DomainName | None = None
    """The domain that `hostname -f` appends."""
    networks: Annotated[tuple[DockerNetwork, ...], Meta(max_length=16)] = ()
    """The networks on which the job has these names, and whose names it sees."""
    links: Annotated[dict[DomainName, DomainName], Meta(max_length=64)] = field(default_factory=dict)
    """Other services, by an alias that only this job sees."""


class Ulimit(_Fields, frozen=True):
    """A limit of each process, in the units of getrlimit(2). -1 means unlimited."""

    name: UlimitName
    """The resource, such as `nofile`."""
    soft: UlimitValue
    """The limit that the kernel enforces."""
    hard: UlimitValue
    """The value up to which the process may raise `soft`."""

    def __post_init__(self) -> None:
        if self.hard != -1 and not 0 <= self.soft <= self.hard:
            raise ValueError(f"the soft limit of {self.name} exceeds its hard limit")


class ExecAction(_Fields, frozen=True):
    """Run a command inside the workload. Exit status 0 is success."""

    command: Annotated[tuple[SensitiveText, ...], Meta(min_length=1, max_length=COMMAND_ARGUMENTS_MAX)]
    """The program and its arguments."""


class HttpHeader(_Fields, frozen=True):
    """A request header."""

    name: Annotated[str, Meta(pattern=r"^[-A-Za-z0-9_]+$(?!\n)", max_length=128)]
    """The header's name."""
    value: Annotated[str, Meta(pattern=r"^[ -~]*$(?!\n)", max_length=1024), SENSITIVE]
    """The header's value."""


class HttpGetAction(_Fields, frozen=True):
    """Send a GET request to the workload. A status from 200 to 399 is success."""

    port: PortNumber | Name
    """A container port, or the name of an entry in `ports`."""
    path: Annotated[str, Meta(max_length=1024), SENSITIVE_QUERY] = "/"
    """The path and query."""
    scheme: Literal["HTTP", "HTTPS"] = "HTTP"
    """With `HTTPS`, the certificate is not verified."""
    http_headers: Annotated[tuple[HttpHeader, ...], Meta(max_length=16)] = ()
    """Headers to send."""


class TcpSocketAction(_Fields, frozen=True):
    """Open a TCP connection to the workload."""

    port: PortNumber | Name
    """A container port, or the name of an entry in `ports`."""


class GrpcAction(_Fields, frozen=True):
    """Call the workload's `grpc.health.v1.Health/Check`, without TLS. The status `SERVING` is success."""

    port: PortNumber | Name
    """A container port, or the name of an entry in `ports`."""
    service: Annotated[str, Meta(pattern=r"^[ -~]*$(?!\n)", max_length=256)] = ""
    """The service to ask about. Default: the server as a whole."""


class SleepAction(_Fields, frozen=True):
    """Wait."""

    seconds: Seconds
    """How long to wait."""


class Probe(_Fields, frozen=True):
    """A periodic health check. Set exactly one of `httpGet`, `tcpSocket`, `grpc` and `exec`."""

    http_get: HttpGetAction | None = None
    """Check with an HTTP request."""
    tcp_socket: TcpSocketAction | None = None
    """Check with a TCP connection."""
    grpc: GrpcAction | None = None
    """Check with a gRPC call."""
    exec: ExecAction | None = None
    """Check with a command."""
    initial_delay_seconds: Seconds = 0
    """The delay before the first check."""
    period_seconds: Annotated[int, Meta(ge=1, le=GRACE_S_MAX)] = 10
    """The time between checks."""
    timeout_seconds: Annotated[int, Meta(ge=1, le=GRACE_S_MAX)] = 1
    """A check that takes longer fails."""
    success_threshold: Annotated[int, Meta(ge=1, le=1000)] = 1
    """Consecutive successes after which a failed probe passes."""
    failure_threshold: Annotated[int, Meta(ge=1, le=10_000)] = 3
    """Consecutive failures after which the probe fails."""

    @property
    def action(self) -> HttpGetAction | TcpSocketAction | GrpcAction | ExecAction | None:
        """The action that is set."""
        return self.http_get or self.tcp_socket or self.grpc or self.exec


class HealthcheckOptions(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The options of Docker's `HEALTHCHECK`. With 0, the image's value or else Docker's default applies."""

    interval_seconds: Seconds = 0
    """The time between checks, and before the first."""
    timeout_seconds: Seconds = 0
    """A check that takes longer fails."""
    start_period_seconds: Seconds = 0
    """With a start period, the first check comes after the start interval at the latest."""
    start_interval_seconds: Seconds = 0
    """The start interval."""
    retries: Annotated[int, Meta(ge=0, le=RETRIES_MAX)] = 0
    """Consecutive failures after which the probe fails."""
    required: bool = False
    """Fail the start if the image has no check."""


class LifecycleHandler(_Fields, frozen=True):
    """What a hook does. Set exactly one field."""

    exec: ExecAction | None = None
    """Run a command."""
    http_get: HttpGetAction | None = None
    """Send an HTTP request."""
    sleep: SleepAction | None = None
    """Wait."""


class Lifecycle(_Fields, frozen=True):
    """Hooks in the life of a workload."""

    post_start: LifecycleHandler | None = None
    """Runs right after the start, and holds back probes and readiness. If it fails, the workload is restarted."""
    pre_stop: LifecycleHandler | None = None
    """Runs before SIGTERM is sent. Its time counts against the grace period."""
    stop_signal: StopSignal | None = None
    """The signal that asks the process to stop. Default: the image's `STOPSIGNAL`, or SIGTERM."""


Microseconds = Annotated[int, Meta(ge=100, le=4_000_000, description="whole microseconds from 100 to 4000000")]


class Realtime(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """CPU time that the kernel reserves for the main thread with SCHED_DEADLINE. See sched(7)."""

    runtime_us: Microseconds
    """The CPU time that the thread gets in each period. It gets no more."""
    period_us: Microseconds
    """The length of a period."""
    deadline_us: Microseconds | None = None
    """How soon after the start of a period the thread has had its runtime. Default: the period."""


class Function(_Fields, frozen=True):
    """Serve a WebAssembly module on the job's first port. Each request runs in a fresh instance, as with CGI."""

    timeout_seconds: Annotated[float, Meta(ge=0.001, le=GRACE_S_MAX)] = 10
    """How long an instance may run."""
    memory: Quantity = "8Mi"
    """The memory limit of each instance. The job's memory request decides how many instances exist at once."""
    body_bytes_max: Annotated[int, Meta(ge=1, le=256 << 20)] = 1 << 20
    """The largest request body, and the largest response. Also for outbound requests, whose unread responses add up."""
    allowed_hosts: Annotated[tuple[AllowedHost, ...], Meta(max_length=FUNCTION_HOSTS_MAX)] = field(
        default=(), name="allowed_hosts"
    )
    """Where an instance may send HTTP requests, as `[SCHEME://]HOST[:PORT]`. The default scheme is `https`.

    A host is a name, `*.` and a domain, an IPv4 address, or a range such as `10.0.0.0/8`.
    """

    @property
    def memory_bytes(self) -> int:
        """`memory` as a number. Raises UnitError."""
        return parse_memory_bytes(self.memory)

    @property
    def instance_bytes(self) -> int:
        """The memory to set aside for an instance with its request and response, and those that it sends and gets."""
        bodies = 4 if self.allowed_hosts else 2
        return self.memory_bytes + bodies * self.body_bytes_max

    def instances(self, request_bytes: int) -> int:
        """Return how many instances, running or warm, fit into a memory request."""
        return min((request_bytes - FUNCTION_SERVER_BYTES) // self.instance_bytes, FUNCTION_INSTANCES_MAX)


class ResourceSet(Struct, frozen=True, forbid_unknown_fields=True):
    """Amounts as written by the user."""

    cpu: Quantity | None = None
    """CPU in cores or millicores, such as `0.5` or `500m`."""
    memory: Quantity | None = None
    """Memory in bytes, with an optional suffix, such as `64Mi` or `1G`."""
    pids: Annotated[int, Meta(ge=1, le=4_194_304)] | None = None
    """The number of processes and threads."""
    storage: Quantity | None = field(default=None, name="ephemeral-storage")
    """Space for temporary files, logs and `emptyDir` volumes, such as `10Gi`. The limit defaults to the request."""


class ContainerResources(_Fields, frozen=True):
    """The resources of one container. The defaults are those of the job's own `resources`."""

    requests: ResourceSet = ResourceSet()
    """What the scheduler allocates for it, in addition to the requests of the containers that run beside it."""
    limits: ResourceSet = ResourceSet()
    """What the kernel enforces through the container's cgroup."""


class SharedAmounts(_Fields, frozen=True):
    """Amounts for all containers of an allocation together."""

    cpu: Quantity | None = None
    """CPU in cores or millicores, such as `0.5` or `500m`."""
    memory: Quantity | None = None
    """Memory in bytes, with an optional suffix, such as `64Mi` or `1G`."""


class PodResources(_Fields, frozen=True):
    """Resources that the containers share, like the `resources` of a Kubernetes pod."""

    requests: SharedAmounts = SharedAmounts()
    """What the scheduler allocates. Default: what the containers request themselves, or else the limit."""
    limits: SharedAmounts = SharedAmounts()
    """What the kernel enforces through a cgroup around all containers."""


class Container(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields that the main container and all others have in common."""

    image: Annotated[str, Meta(min_length=1, max_length=512)] | None = None
    """The container image, such as `redis:7` or `oci:/srv/layout:TAG`. Without one, a program of the node runs."""
    image_pull_policy: Literal["IfNotPresent", "Always", "Never"] | None = field(default=None, name="imagePullPolicy")
    """How each revision resolves the tag. Default: `Always` for `latest` and in updates, otherwise `IfNotPresent`."""
    command: Arguments = ()
    """The program and its arguments. It replaces the image's entrypoint, and is required without an image."""
    args: Arguments = ()
    """Arguments to append to the command or entrypoint. They replace the image's default arguments."""
    env: Annotated[dict[str, SensitiveText | EnvSource], Meta(max_length=ENVIRONMENT_MAX)] = field(default_factory=dict)
    """Environment variables. Each is a string, `secretKeyRef`, `configMapKeyRef`, `fieldRef` or `resourceFieldRef`."""
    env_from: Annotated[tuple[EnvFrom, ...], Meta(max_length=VOLUMES_MAX)] = field(default=(), name="envFrom")
    """Secrets and config maps whose keys all become variables. `env` overrides them."""
    working_dir: AbsolutePath | None = field(default=None, name="workingDir")
    """The directory that the command starts in. Default: the image's, or the attempt's own scratch directory."""
    security_context: SecurityContext | None = field(default=None, name="securityContext")
    """The user and privileges of the process."""
    volume_mounts: Annotated[tuple[VolumeMount, ...], Meta(max_length=2 * VOLUMES_MAX)] = field(
        default=(), name="volumeMounts"
    )
    """Where to mount entries of `volumes`."""
    startup_probe: Probe | None = field(default=None, name="startupProbe")
    """Holds back the other probes until it passes. If it fails, the container is restarted."""
    readiness_probe: Probe | None = field(default=None, name="readinessProbe")
    """While it fails, the allocation receives no traffic and does not count as available."""
    liveness_probe: Probe | None = field(default=None, name="livenessProbe")
    """If it fails, the container is restarted."""
    lifecycle: Lifecycle | None = None
    """The `postStart` and `preStop` hooks."""


class NamedContainer(Container, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A container that runs beside the main one. They share the allocation's network, ports and volumes."""

    name: Name
    """A name that is unique within the job."""
    resources: ContainerResources | None = None
    """Requests and limits. An init container without them has the main container's, unless it is a sidecar."""


class InitContainer(NamedContainer, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A container that must exit with status 0 before the next one starts, or a sidecar."""

    restart_policy: Literal["Always"] | None = field(default=None, name="restartPolicy")
    """Make it a sidecar: it need only start, is always restarted, and is stopped after the other containers."""


class Task(Container, frozen=True, kw_only=True, omit_defaults=True):
    """The process that each allocation of a job runs. Changing any field starts a rollout.

    Defaults are not encoded, so a new field leaves the bytes of existing jobs unchanged. Never change a default.
    """

    runtime_class_name: Literal["process", "oci", "gvisor", "wasm", "microvm", "auto"] | None = field(
        default=None, name="runtimeClassName"
    )
    """The driver that runs the job's containers. Default: `oci` for containers with an image, otherwise `process`."""
    security_weight: Annotated[float, Meta(ge=0, le=1)] | None = None
    """With `runtimeClassName: auto`, the weight of security against performance, from 0 to 1. Default: 0.5."""
    termination_grace_period_seconds: Seconds = field(default=GRACE_DEFAULT_S, name="terminationGracePeriodSeconds")
    """The time between SIGTERM and SIGKILL."""
    active_deadline_seconds: Annotated[int, Meta(ge=1, le=ACTIVE_DEADLINE_S_MAX)] | None = field(
        default=None, name="activeDeadlineSeconds"
    )
    """How long one attempt may run before it is stopped and counted as failed. Default: no limit."""
    image_pull_secrets: Annotated[tuple[Reference, ...], Meta(max_length=8)] = field(
        default=(), name="imagePullSecrets"
    )
    """Secrets that hold registry credentials under the key `.dockerconfigjson`."""
    init_containers: Annotated[tuple[InitContainer, ...], Meta(max_length=INIT_CONTAINERS_MAX)] = field(
        default=(), name="initContainers"
    )
    """Containers that run one after another before the main container, and sidecars."""
    containers: Annotated[tuple[NamedContainer, ...], Meta(max_length=CONTAINERS_MAX)] = ()
    """Further containers that run beside the main one. The job's `restartPolicy` applies to each."""
    container_name: Name = field(default="main", name="containerName")
    """The name of the main container, which the job's own `image`, `command` and `resources` describe."""
    volumes: Annotated[tuple[Volume, ...], Meta(max_length=VOLUMES_MAX)] = ()
    """The storage that the job's processes can mount."""
    hostname: Name | None = None
    """The hostname of every allocation, which also resolves under `subdomain`. Default: `JOB-INDEX`."""
    host_aliases: Annotated[tuple[HostAlias, ...], Meta(max_length=64)] = field(default=(), name="hostAliases")
    """Further entries for `/etc/hosts`."""
    dns_policy: Literal["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"] = field(
        default="ClusterFirstWithHostNet", name="dnsPolicy"
    )
    """Which resolver it uses: the cluster's, the cluster's except on the host network, the node's, or none."""
    dns_config: DnsConfig | None = field(default=None, name="dnsConfig")
    """Further name servers, search domains and resolver options."""
    function: Function | None = None
    """Run the job's WebAssembly module once per HTTP request."""
    shutdown_delay_seconds: Seconds = 2
    """How long a ready allocation with ports keeps serving before it is stopped, while nodes remove its endpoint."""
    realtime: Realtime | None = None
    """Reserve CPU time in every period. It counts as a CPU request, and needs the `realtime` permission."""
    annotations: Annotated[dict[AnnotationKey, SensitiveText], Meta(max_length=ANNOTATIONS_MAX)] = field(
        default_factory=dict
    )
    """Free text by key. Skerry does not interpret it, but a change starts a rollout, as in a pod template."""
    pod_resources: PodResources | None = None
    """CPU and memory for all containers together. A container then needs no `resources` of its own."""
    config_updates: Literal["pinned", "live"] = "pinned"
    """With `live`, containers start with the current secrets and config maps, and mounted files follow changes."""
    container_volume: Name | None = None
    """A local volume in `volumes` that keeps the container's own files across restarts."""
    docker_names: DockerNames | None = None
    """Host names and DNS names as under Docker. The translation of a Compose file sets them."""
    ulimits: Annotated[tuple[Ulimit, ...], Meta(max_length=16)] = ()
    """Limits for the processes of all containers. One above the agent's hard limit is lowered, and the log says so."""
    image_healthcheck: HealthcheckOptions | None = None
    """Use the `HEALTHCHECK` of the main container's image if there is no `readinessProbe`. Compose services set it."""


def containers_of(task: Task) -> dict[str, Container]:
    """Return all containers, the main one first, by the prefix of their fields, such as ``containers[0].``."""
    found: dict[str, Container] = {"": task}
    found |= {f"initContainers[{number}].": container for number, container in enumerate(task.init_containers)}
    found |= {f"containers[{number}].": container for number, container in enumerate(task.containers)}
    return found


def images_of(task: Task) -> list[str]:
    """Return the images of all containers and volumes, without duplicates."""
    names = [container.image for container in containers_of(task).values() if container.image]
    names += [volume.image.reference for volume in task.volumes if volume.image]
    return list(dict.fromkeys(names))


def runs_to_completion(container: Container) -> bool:
    """Return whether it is an init container, and not a sidecar."""
    return isinstance(container, InitContainer) and container.restart_policy is None


def is_pod(task: Task) -> bool:
    """Return whether several of the task's containers run at the same time, or may share resources."""
    return bool(task.containers or task.pod_resources) or any(
        container.restart_policy for container in task.init_containers
    )


def shown_task(task: Task, *, reveal: bool) -> Task:
    """Return the task for a description of a job: without `env`, and redacted unless `reveal` is set."""
    return msgspec.structs.replace(task if reveal else redacted(task), env={})


def capability_name(text: str) -> str:
    """Normalize a capability: ``cap_chown`` becomes ``CHOWN``."""
    return text.upper().removeprefix("CAP_")


def local_volume_name(volume: LocalVolume, ordinal: int) -> str:
    """Return the name, within the namespace, of the volume that allocation `ordinal` uses."""
    return f"{volume.name}-{ordinal}" if volume.per_allocation else volume.name


def writes_volume(task: Task, name: str) -> bool:
    """Return whether any container mounts this entry of `volumes` without ``readOnly``, or keeps its files there."""
    if name == task.container_volume:
        return True
    containers = containers_of(task).values()
    return any(
        mount.name == name and not mount.read_only for container in containers for mount in container.volume_mounts
    )


def is_sole_writer(task: Task, volume: Volume) -> bool:
    """Return whether an allocation writes to a local volume, and so keeps other writers out."""
    return volume.local is not None and not volume.local.shared and writes_volume(task, volume.name)


def has_local_volumes(task: Task) -> bool:
    """Return whether the task's allocations are tied to the nodes that hold their volumes."""
    return bool(task.volumes) and any(volume.local is not None for volume in task.volumes)


def has_empty_dir(task: Task) -> bool:
    """Return whether the task's allocations lose a volume when they move to another node."""
    return any(volume.empty_dir is not None for volume in task.volumes)

"""The schema of all settings: names, units, defaults and limits. The configuration reference is generated from it.

Precedence, lowest first: defaults, the TOML file, ``SKERRY_<SECTION>_<KEY>`` environment variables, flags. A key ending
in ``_ms`` or ``_s`` takes a number in that unit or a duration ("150ms"). A key containing ``bytes`` takes a number or a
size ("64MiB"). Addresses are ``host:port``; port 0 lets the kernel choose.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct, field

from cluster.config.quantities import cpu_millicores, size_bytes

SECRET_KEYS = frozenset({"security.chaos_token", "security.link_token", "security.node_token", "security.api_token"})
"""Never shown, logged or traced."""

CERTIFICATE_LIFETIME_S = 30 * 86_400
RESERVATION_DELAY_S = 4 * 3_600
TOKEN_PATTERN = r"^([\x21-\x7e]{8,512})?$"  # noqa: S105  a pattern, not a token
ID_PATTERN = r"^([a-z][a-z0-9-]{0,30})?$"
CLUSTER_PATTERN = r"^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?$"
_PORT = r"([0-9]{1,4}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])"
ADDRESS_PATTERN = rf"^((\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]*):{_PORT})?$"
SUBNET_PATTERN = r"^([0-9]{1,3}(\.[0-9]{1,3}){3}/([89]|1[0-9]|2[0-8]))?$"
USERS_PATTERN = r"^(off|[0-9]{1,10}:[0-9]{1,10})?$"

Id = Annotated[str, Meta(pattern=ID_PATTERN, extra={"form": "a letter, then up to 30 of a-z, 0-9 and -"})]
Address = Annotated[str, Meta(pattern=ADDRESS_PATTERN, extra={"form": "host:port, such as 127.0.0.1:7101"})]
Endpoint = Annotated[
    str, Meta(pattern=f"^/|{ADDRESS_PATTERN}", max_length=1024, extra={"form": "host:port, or an absolute path"})
]
Token = Annotated[str, Meta(pattern=TOKEN_PATTERN, extra={"form": "8 to 512 printable characters without spaces"})]
HostName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9.:_-]{1,253}$(?!\n)")]
GPUS_PATTERN = r"^(none|[1-9][0-9]?:[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)?$(?!\n)"
Gpus = Annotated[str, Meta(pattern=GPUS_PATTERN, extra={"form": "COUNT:MODEL, such as 4:A100, or none"})]
POOL_PATTERN = r"^(?!all$)[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$(?!\n)"
Pool = Annotated[str, Meta(pattern=POOL_PATTERN, extra={"form": "a DNS label other than all, such as batch"})]
_OCTET = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
Ipv4Network = Annotated[
    str,
    Meta(
        pattern=rf"^({_OCTET}\.){{3}}{_OCTET}(/(3[0-2]|[12]?[0-9]))?$(?!\n)",
        extra={"form": "an IPv4 address or network, such as 10.0.0.0/24"},
    ),
]
Subnet = Annotated[str, Meta(pattern=SUBNET_PATTERN, extra={"form": "an IPv4 network, /8 to /28"})]

NodePath = Annotated[str, Meta(pattern="^/", max_length=1024, extra={"form": "an absolute path, such as /srv"})]
Topology = Literal["star", "ring", "mesh"]
Users = Annotated[str, Meta(pattern=USERS_PATTERN, extra={"form": "FIRST:COUNT, such as 1879048192:65536, or off"})]


class _Section(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One table of the TOML file."""


class ClusterSection(_Section, frozen=True):
    """Cluster-wide settings."""

    name: Annotated[
        str,
        Meta(
            pattern=CLUSTER_PATTERN,
            description="cluster name; processes with different names reject each other",
            extra={"form": "a DNS label: up to 32 of a-z, 0-9 and -"},
        ),
    ] = "skerry"
    shard_owners_max: Annotated[
        int, Meta(ge=0, le=15, description="limit on replicas that place jobs; set it the same on all; 0 = no limit")
    ] = 0
    reservation_delay_s: Annotated[
        int,
        Meta(ge=0, le=604_800, description="longest wait before a batch job may reserve nodes, cooldowns aside"),
    ] = RESERVATION_DELAY_S


class NetworkSection(_Section, frozen=True):
    """The workload network, the same on all replicas. Only ``name_all_jobs`` can change once a node has a subnet."""

    range: Annotated[
        Subnet, Meta(description="addresses of workloads; no route of any node may overlap it", min_length=1)
    ] = "10.192.0.0/10"
    subnet_prefix: Annotated[
        int, Meta(ge=20, le=29, description="size of each node's part of the range; a /24 holds 253 allocations")
    ] = 24
    vxlan_port: Annotated[
        int, Meta(ge=1, le=65535, description="UDP port on which nodes exchange workload traffic")
    ] = 4789
    name_all_jobs: Annotated[bool, Meta(description="also name jobs without a port, subdomain or service")] = True


class ReplicaSection(_Section, frozen=True):
    """A scheduler replica."""

    id: Annotated[Id, Meta(description="ID of this replica; must be a key of replica.peers")] = ""
    data_dir: Annotated[str, Meta(description="directory for the Raft log, snapshots and identity")] = ""
    listen_links: Annotated[Address, Meta(description="listen address for links from replicas and agents")] = (
        "127.0.0.1:7100"
    )
    listen_api: Annotated[Address, Meta(description="listen address of the HTTP API")] = "127.0.0.1:7200"
    peers: Annotated[
        dict[Id, Address],
        Meta(description="link addresses of the initial replicas by ID, including this one", max_length=15),
    ] = field(default_factory=dict)
    join: Annotated[
        tuple[Address, ...],
        Meta(description="API addresses of a running cluster to join, instead of replica.peers", max_length=15),
    ] = ()
    observers: Annotated[
        tuple[Id, ...],
        Meta(description="IDs of the replicas that bootstrap or join as observers, which do not vote", max_length=14),
    ] = ()


class AgentSection(_Section, frozen=True):
    """A node agent."""

    id: Annotated[Id, Meta(description="ID of this node")] = ""
    data_dir: Annotated[str, Meta(description="directory for the sandboxer socket, journal and workload logs")] = ""
    replicas: Annotated[
        tuple[Address, ...], Meta(description="link addresses of the replicas to connect to", max_length=64)
    ] = ()
    address: Annotated[str, Meta(description="IPv4 address or name at which other nodes reach this one")] = "127.0.0.1"
    pool: Annotated[Pool, Meta(description="node pool; jobs run only in the pool that they name")] = "default"
    cpu: Annotated[str, Meta(description="CPU capacity, such as 4 or 3500m; empty = detect")] = ""
    memory: Annotated[str, Meta(description="memory capacity, such as 8Gi; empty = detect")] = ""
    pids: Annotated[
        int,
        Meta(ge=0, le=4_194_304, description="PIDs for all workloads, up to 3/4 of the machine's; 0 = half of them"),
    ] = 0
    storage: Annotated[
        str,
        Meta(description="disk capacity, such as 100Gi; empty = 90% of the disk that holds agent.data_dir"),
    ] = ""
    resources: Annotated[
        dict[str, int],
        Meta(
            description="extended resources of this node, as whole numbers by name",
            max_length=16,
            extra={"form": "example.com/fpga=2,… (in the file: a table of names to numbers)"},
        ),
    ] = field(default_factory=dict)
    cpu_policy: Annotated[
        Literal["none", "static"], Meta(description="static gives Guaranteed workloads with whole CPUs their own CPUs")
    ] = "none"
    reserved_cpus: Annotated[
        str,
        Meta(description="CPUs that the static policy keeps shared, such as 0-1; empty = the first", max_length=4096),
    ] = ""
    topology_policy: Annotated[
        Literal["none", "best-effort", "restricted", "single-numa-node"],
        Meta(description="how an allocation's GPUs, exclusive CPUs and memory are aligned with NUMA nodes"),
    ] = "none"
    gpus: Annotated[
        Gpus, Meta(description="GPU count and model, such as 4:A100, or none; empty = detect with NVML")
    ] = ""
    gpu_topology: Annotated[str, Meta(description="TOML file that describes the GPUs, instead of agent.gpus")] = ""
    labels: Annotated[dict[str, str], Meta(description="node labels, matched by nodeSelector", max_length=64)] = field(
        default_factory=dict
    )
    taints: Annotated[
        tuple[str, ...], Meta(description="taints of this node, each key=value:Effect", max_length=64)
    ] = ()
    sandbox_root: Annotated[str, Meta(description="parent cgroup of all workloads; empty = detect")] = ""
    cgroups: Annotated[
        Literal["auto", "v1", "hybrid", "v2", "none"], Meta(description="cgroup layout used to enforce limits")
    ] = "auto"
    drivers: Annotated[
        tuple[str, ...],
        Meta(description="drivers to offer besides process and oci: gvisor, wasm, microvm, criu", max_length=8),
    ] = ()
    microvm_kernel: Annotated[
        str, Meta(description="guest kernel ROOT/boot/vmlinuz-*, with modules in ROOT/lib; empty = the newest in /boot")
    ] = ""
    microvm_accelerator: Annotated[
        Literal["auto", "kvm", "tcg"], Meta(description="auto = KVM if a guest boots with it, otherwise TCG emulation")
    ] = "auto"
    network_mtu: Annotated[
        int,
        Meta(ge=0, le=65_000, description="MTU of the path to other nodes; 0 = read from agent.address's interface"),
    ] = 0
    dns_servers: Annotated[
        tuple[str, ...],
        Meta(description="name servers for names outside the cluster; empty = use /etc/resolv.conf", max_length=3),
    ] = ()
    open_firewall: Annotated[
        bool, Meta(description="accept workload traffic in the iptables FORWARD chain if its policy is to drop")
    ] = True
    gateway_addresses: Annotated[
        tuple[Ipv4Network, ...],
        Meta(description="addresses or networks that may reach all host ports, despite ingress rules", max_length=64),
    ] = ()
    namespace_entries: Annotated[
        int,
        Meta(ge=64, description="firewall entries for each namespace's services, and as many for its policies"),
    ] = 65_536
    workload_users: Annotated[
        Users, Meta(description="host UID range for workloads when the agent runs as root; empty = an unused range")
    ] = ""
    host_paths: Annotated[
        tuple[NodePath, ...], Meta(description="paths at or below which jobs may mount hostPath volumes", max_length=64)
    ] = ()
    system_paths: Annotated[
        tuple[NodePath, ...],
        Meta(
            description="directories that workloads without an image see read-only, with their bin on PATH",
            max_length=16,
        ),
    ] = ()
    stop_workloads_on_exit: Annotated[
        bool, Meta(description="stop all workloads and the sandboxer when the agent shuts down cleanly")
    ] = False
    chaos_listen: Annotated[
        Endpoint,
        Meta(
            description="host:port or socket path at which the chaos token can disturb and enter workloads; empty = off"
        ),
    ] = ""
    heartbeat_ms: Annotated[
        int, Meta(ge=50, le=60_000, description="interval between lease renewals, until leases grow")
    ] = 1000
    usage_interval_ms: Annotated[int, Meta(ge=50, le=60_000, description="interval between resource usage samples")] = (
        1000
    )
    confirm_timeout_ms: Annotated[
        int,
        Meta(
            ge=0,
            le=600_000,
            description="switch replica after this long without a confirmed renewal; 0 = a third of the lease",
        ),
    ] = 0

    @property
    def cpu_millicores(self) -> int:
        """The CPU capacity in millicores; 0 to detect it."""
        return cpu_millicores(self.cpu) if self.cpu else 0

    @property
    def memory_bytes(self) -> int:
        """The memory capacity in bytes; 0 to detect it."""
        return size_bytes(self.memory) if self.memory else 0

    @property
    def storage_bytes(self) -> int:
        """The disk capacity in bytes; 0 to detect it."""
        return size_bytes(self.storage) if self.storage else 0


class ImagesSection(_Section, frozen=True):
    """How an agent pulls and caches container images."""

    auth_file: Annotated[str, Meta(description="Docker config.json with registry credentials for all jobs")] = ""
    insecure_registries: Annotated[
        tuple[str, ...],
        Meta(description="registries, each HOST[:PORT], that may use plain HTTP; loopback always may", max_length=64),
    ] = ()
    mirrors: Annotated[
        dict[str, str],
        Meta(description="maps a registry, such as docker.io, to a mirror that is tried first", max_length=64),
    ] = field(default_factory=dict)
    local_registry: Annotated[
        str, Meta(description="HOST:PORT of the registry for `skerry image push`; `skerry dev` and Compose set it")
    ] = ""
    local_registry_password_file: Annotated[str, Meta(description="file with that registry's password")] = ""
    shared_dir: Annotated[
        str, Meta(description="private image cache for all agents of a machine; `skerry dev` sets it")
    ] = ""
    layout_dirs: Annotated[
        tuple[str, ...], Meta(description="directories in which jobs may read oci:/PATH images", max_length=64)
    ] = ()
    cache_bytes: Annotated[
        int, Meta(ge=0, le=1 << 50, description="cache size above which unused images are deleted")
    ] = 20 << 30
    image_bytes_max: Annotated[
        int, Meta(ge=1 << 20, le=1 << 50, description="limit on one image's layers and unpacked files together")
    ] = 32 << 30
    pull_timeout_s: Annotated[
        int, Meta(ge=1, le=86_400, description="time without data after which a download is started again")
    ] = 60


class RaftSection(_Section, frozen=True):
    """Raft. Each election timeout is drawn from [T, 2T], where T adapts to network latency."""

    election_timeout_ms: Annotated[int, Meta(ge=50, le=60_000, description="minimum election timeout")] = 150
    election_timeout_max_ms: Annotated[
        int, Meta(ge=0, le=600_000, description="limit on the adaptive election timeout; 0 = 64 times the minimum")
    ] = 0
    read_lease_ms: Annotated[
        int,
        Meta(
            ge=0,
            le=60_000,
            description="leader lease duration: reads within it skip the quorum check, "
            "and a new leader delays commits until it expires; 0 = off",
        ),
    ] = 0
    max_inflight_messages: Annotated[
        int, Meta(ge=1, le=1024, description="limit on unacknowledged appends per follower")
    ] = 8
    max_inflight_bytes: Annotated[
        int, Meta(ge=1 << 16, le=1 << 30, description="limit on unacknowledged bytes per follower")
    ] = 8 << 20
    max_message_bytes: Annotated[
        int, Meta(ge=1 << 12, le=4 << 20, description="size limit for the entries in one append")
    ] = 1 << 20
    uncommitted_bytes_max: Annotated[
        int, Meta(ge=1 << 16, le=1 << 32, description="uncommitted log size at which proposals fail with overloaded")
    ] = 64 << 20
    log_entries_max: Annotated[
        int, Meta(ge=64, le=1 << 32, description="log length at which writes fail with log-full")
    ] = 4_000_000
    log_bytes_max: Annotated[
        int, Meta(ge=1 << 20, le=1 << 40, description="log size at which writes fail with log-full")
    ] = 4 << 30
    snapshot_log_bytes: Annotated[
        int, Meta(ge=1 << 12, le=1 << 40, description="take a snapshot after at most this many bytes of log")
    ] = 64 << 20
    snapshot_entries: Annotated[
        int,
        Meta(ge=16, le=1 << 32, description="entries between snapshots; fewer if replaying them would take seconds"),
    ] = 50_000
    snapshot_chunk_bytes: Annotated[
        int, Meta(ge=1 << 10, le=1 << 20, description="chunk size for snapshot transfers")
    ] = 256 << 10
    snapshot_bytes_per_s: Annotated[
        int, Meta(ge=1 << 16, le=1 << 40, description="total rate limit for outgoing snapshots")
    ] = 64 << 20
    snapshot_catchup_entries: Annotated[
        int, Meta(ge=0, le=1 << 32, description="entries kept after compaction so that slow followers can catch up")
    ] = 10_000
    digest_every: Annotated[
        int,
        Meta(
            ge=16, le=1 << 32, description="entries between state consistency checks; set it the same on all replicas"
        ),
    ] = 4096
    segment_bytes: Annotated[int, Meta(ge=1 << 16, le=1 << 30, description="size of one log segment file")] = 64 << 20


class LeaseSection(_Section, frozen=True):
    """Node leases. Use the same values on all replicas; agents learn the duration from the leader."""

    duration_ms: Annotated[
        int,
        Meta(ge=300, le=600_000, description="lease duration; on expiry a node stops workloads with the `stop` policy"),
    ] = 10_000
    renewals_per_s: Annotated[
        int,
        Meta(ge=1, le=1_000_000, description="leases grow so that all nodes together renew about this often"),
    ] = 250
    duration_max_ms: Annotated[
        int, Meta(ge=0, le=600_000, description="limit on that growth; a value up to lease.duration_ms turns it off")
    ] = 60_000
    reconnect_allowance_ms: Annotated[
        int,
        Meta(ge=0, le=600_000, description="minimum time that a new leader gives nodes to reconnect; 0 = 1.5 leases"),
    ] = 0
    drift_ppm: Annotated[
        int, Meta(ge=0, le=100_000, description="maximum drift between two clocks, in parts per million")
    ] = 1_000
    fence_margin_ms: Annotated[
        int,
        Meta(
            ge=0, le=60_000, description="extra time allowed for a node to stop its workloads after its lease expires"
        ),
    ] = 500


class ClockSection(_Section, frozen=True):
    """Commit timestamps and the error of the wall clock. Use the same values on all replicas."""

    commit_wait: Annotated[
        bool, Meta(description="acknowledge a job write only once its timestamp is certainly in the past")
    ] = False
    error_ms: Annotated[
        int, Meta(ge=0, le=2_000, description="bound on the clock's error that you vouch for; 0 = ask the kernel")
    ] = 0
    error_max_ms: Annotated[
        int, Meta(ge=1, le=2_000, description="with commit wait, job writes fail with clock-uncertain above this error")
    ] = 500


class SecuritySection(_Section, frozen=True):
    """Credentials. Give each token either directly or as a file, not both."""

    tls_dir: Annotated[str, Meta(description="writable directory for this process's key and certificate")] = ""
    hosts: Annotated[
        tuple[HostName, ...],
        Meta(description="further DNS names and IP addresses for a replica's certificate", max_length=16),
    ] = ()
    certificate_lifetime_s: Annotated[
        int, Meta(ge=2, le=365 * 86_400, description="lifetime of issued certificates; they are renewed halfway")
    ] = CERTIFICATE_LIFETIME_S
    allow_clear_text: Annotated[bool, Meta(description="allow addresses other than loopback without TLS")] = False
    node_token: Annotated[Token, Meta(description="without TLS: an agent's secret, from `skerry tls node-token`")] = ""
    node_token_file: Annotated[str, Meta(description="file with the node token")] = ""
    link_token: Annotated[Token, Meta(description="without TLS: the secret that replicas share")] = ""
    link_token_file: Annotated[str, Meta(description="file with the link token")] = ""
    api_token: Annotated[Token, Meta(description="bearer token required by the API")] = ""
    api_token_file: Annotated[str, Meta(description="file with the API token; default: `token` in tls_dir")] = ""
    chaos_token: Annotated[Token, Meta(description="this node's token for agent.chaos_listen")] = ""
    chaos_token_file: Annotated[str, Meta(description="file with this node's chaos token")] = ""
    secrets_key_file: Annotated[
        str, Meta(description="file with the replicas' keys for secrets; default: `secrets-key` in tls_dir")
    ] = ""
    audit_bytes_max: Annotated[
        int, Meta(ge=0, le=1 << 30, description="size of the audit log in a replica's data directory; 0 = off")
    ] = 128 << 20

    def __repr__(self) -> str:
        return "SecuritySection(***)"


class RetentionSection(_Section, frozen=True):
    """How much history is kept."""

    finished_jobs_s: Annotated[
        int, Meta(ge=1, le=365 * 86_400, description="replicas: time until a finished job is garbage collected")
    ] = 3600
    events: Annotated[
        int, Meta(ge=256, le=1 << 24, description="replicas: recent changes from which an event stream can resume")
    ] = 65_536
    exited_attempts: Annotated[
        int, Meta(ge=1, le=1024, description="agents: exited attempts whose logs and files are kept")
    ] = 256


class TraceSection(_Section, frozen=True):
    """The event trace of this process."""

    dir: Annotated[str, Meta(description="directory for trace files; empty = off")] = ""
    heartbeat_sample: Annotated[int, Meta(ge=0, le=1_000_000, description="trace one in N heartbeats; 0 = none")] = 50
    roll_bytes: Annotated[
        int,
        Meta(
            ge=1 << 12,
            le=1 << 34,
            description="size at which trace files rotate; 16 are kept, and as much from earlier runs",
        ),
    ] = 64 << 20


class HttpSection(_Section, frozen=True):
    """Limits of the HTTP API."""

    body_bytes_max: Annotated[int, Meta(ge=1 << 10, le=64 << 20, description="maximum request body size")] = 1 << 20
    header_timeout_ms: Annotated[int, Meta(ge=100, le=600_000, description="timeout for reading request headers")] = (
        10_000
    )
    body_timeout_ms: Annotated[int, Meta(ge=100, le=600_000, description="timeout for reading a request body")] = 10_000
    connections_max: Annotated[int, Meta(ge=1, le=100_000, description="limit on open connections")] = 1024
    requests_max: Annotated[int, Meta(ge=1, le=100_000, description="limit on concurrent requests")] = 512
    tenant_time_percent: Annotated[
        int, Meta(ge=1, le=100, description="share of a replica's time for the tokens that are limited to a namespace")
    ] = 20


class LinksSection(_Section, frozen=True):
    """The links between replicas."""

    topology: Annotated[
        Topology,
        Meta(description="star sends directly; ring relays between neighbours; mesh relays around slow or cut links"),
    ] = "star"
    connections_max: Annotated[
        int, Meta(ge=4, le=100_000, description="limit on open connections to the link port; each agent holds one")
    ] = 16_384
    catalog_messages_per_s: Annotated[
        int, Meta(ge=0, le=2000, description="rate at which a replica sends agents the services that they do not use")
    ] = 30
    catalog_bytes_per_s: Annotated[
        int,
        Meta(ge=0, le=1 << 30, description="budget for sending unused services; above it, or with 0, agents get none"),
    ] = 2 << 20
    admissions_per_s: Annotated[
        int, Meta(ge=1, le=100_000, description="limit on the agent sessions that one replica opens per second")
    ] = 200
    requests_max: Annotated[int, Meta(ge=1, le=100_000, description="limit on concurrent requests from peers")] = 256
    ping_ms: Annotated[int, Meta(ge=50, le=1_000, description="interval between pings")] = 250
    routes: Annotated[
        dict[Address, Address],
        Meta(description="maps a link address to the address to dial instead, such as a proxy", max_length=64),
    ] = field(default_factory=dict)


class LogSection(_Section, frozen=True):
    """Logging to standard error."""

    level: Annotated[Literal["debug", "info", "warning", "error"], Meta(description="minimum log level")] = "info"
    format: Annotated[Literal["console", "json"], Meta(description="log format")] = "console"
    rotate_bytes: Annotated[
        int, Meta(ge=4096, le=1 << 28, description="size at which `skerry dev` rotates a log; one older file is kept")
    ] = 10 << 20


class Config(_Section, frozen=True):
    """All settings."""

    cluster: ClusterSection = field(default_factory=ClusterSection)
    network: NetworkSection = field(default_factory=NetworkSection)
    replica: ReplicaSection = field(default_factory=ReplicaSection)
    agent: AgentSection = field(default_factory=AgentSection)
    images: ImagesSection = field(default_factory=ImagesSection)
    raft: RaftSection = field(default_factory=RaftSection)
    lease: LeaseSection = field(default_factory=LeaseSection)
    clock: ClockSection = field(default_factory=ClockSection)
    security: SecuritySection = field(default_factory=SecuritySection)
    retention: RetentionSection = field(default_factory=RetentionSection)
    trace: TraceSection = field(default_factory=TraceSection)
    http: HttpSection = field(default_factory=HttpSection)
    links: LinksSection = field(default_factory=LinksSection)
    log: LogSection = field(default_factory=LogSection)


class Key(Struct, frozen=True):
    """The metadata of one setting."""

    name: str
    section: str
    field: str
    type: Any
    default: Any
    description: str

    @property
    def environment(self) -> str:
        """The name of the environment variable that sets it."""
        return f"SKERRY_{self.section}_{self.field}".upper()

    @property
    def form(self) -> str:
        """A description of the expected format, or "" if the type is enough."""
        return _extra(self.type, "form")


def _extra(annotated: Any, name: str) -> str:
    for meta in reversed(getattr(annotated, "__metadata__", ())):
        if isinstance(meta, Meta) and meta.extra and name in meta.extra:
            return str(meta.extra[name])
    return ""


def _description(annotated: Any) -> str:
    for meta in reversed(getattr(annotated, "__metadata__", ())):
        if isinstance(meta, Meta) and meta.description:
            return meta.description
    return ""


def _section_keys(section: str, struct: type[Struct]) -> dict[str, Key]:
    keys = {}
    for item in msgspec.structs.fields(struct):
        default = item.default if item.default is not msgspec.NODEFAULT else item.default_factory()
        key = Key(f"{section}.{item.name}", section, item.name, item.type, default, _description(item.type))
        keys[key.name] = key
    return keys


@cache
def all_keys() -> Mapping[str, Key]:
    """Return all settings by dotted name, in declaration order."""
    keys: dict[str, Key] = {}
    for section in msgspec.structs.fields(Config):
        keys.update(_section_keys(section.name, section.type))
    return keys

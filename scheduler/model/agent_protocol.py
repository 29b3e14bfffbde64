"""The messages that an agent and a replica exchange over their WebSocket session, as tagged MessagePack arrays.

The agent connects to ``/v1/agents`` on any replica's peer port and sends `AgentHello`. The replica responds with
`SessionAccepted` or `SessionRefused`. It then sends the node's full desired state, followed by deltas. A workload is
stopped only by a `StopOrder`, never because it is missing from a message. The agent ignores a `Desired` message with an
older (generation, index).
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster.compatibility import AGENT_PROTOCOL
from scheduler.model.commands import AllocationStatus, Epoch, Identity, Labels, Serial, Taints
from scheduler.model.containers.images import ImageNames
from scheduler.model.containers.task import ObjectName
from scheduler.model.migration import REPORTS_MAX, Migration, MigrationReport
from scheduler.model.networking.catalog import CatalogUpdate
from scheduler.model.networking.catalog_stream import CatalogBatch, CatalogSubscription, Topics
from scheduler.model.networking.network import PeerPath
from scheduler.model.node_metrics import ALLOCATIONS_MAX, NodeMetrics, UsageByAllocation
from scheduler.model.pins import ImageDigest, ImageName
from scheduler.model.secrets import Kind
from scheduler.model.types import (
    DEFAULT_POOL,
    NO_CPUS,
    NO_GPUS,
    Capacity,
    Cpus,
    Gpus,
    Name,
    PoolName,
    PortMapping,
    RestartPolicy,
    ShortText,
    Workload,
)
from scheduler.model.volumes import AssignedVolume, InventoryUpdate

SESSION_PATH = "/v1/agents"
PROVISIONAL_PATH = "/v1/agents/provisional"
"""The path for sessions with the fork of a replica that has no quorum. See ``scheduler/provisional/DESIGN.md``."""
PROVISIONAL_REFUSAL = "provisional"
"""The code with which such a replica refuses a session at `SESSION_PATH`."""
UNDECIDED_MAX = 1024
NODE_HEALTH_PATH = "/v1/agents/health"
"""A GET with a node's credentials returns 200 if this replica holds that node's session, and 503 otherwise."""
FRAME_BYTES_MAX = 4 << 20
PROTOCOL_VERSION = AGENT_PROTOCOL
PROGRESS_MAX = 256
PROGRESS_CHARS_MAX = 200


LogicalClock = Annotated[int, Meta(ge=0, lt=1 << 62)]
Key = tuple[str, int]
"""(allocation, epoch): one attempt."""


NO_CAPACITY = Capacity(0, 0, 0)


RENEWALS_PER_LEASE = 6
"""An agent sends at least this many heartbeats per lease duration, unless the leader asks for sparse heartbeats."""
SPARSE_RENEWALS_PER_LEASE = 3
"""The largest clusters ask for only this many. With fewer, a healthy node would be silent for half a lease."""
BATCHES_PER_LEASE = 300
"""Once leases have grown, a replica sends no more batches of renewals than this, so that more share each one."""


class LogPosition(Struct, frozen=True, gc=False, array_like=True):
    """A replica's signed statement that the log was committed up to `index`. See `scheduler.replication.reverts`."""

    generation: int
    index: int
    prefix_hash: int
    signature: Annotated[bytes, Meta(max_length=64)]


class AgentHello(Struct, frozen=True, gc=False, array_like=True, tag=1):
    """The agent's first message, which describes its node."""

    protocol: int
    node: ShortText
    incarnation: str
    boot_id: str
    cluster_id: ShortText
    """The cluster that this node last belonged to, or "". A node of another cluster is rejected."""
    capacity: Capacity
    isolation: str
    isolation_why: str
    address: str
    labels: Labels = {}
    taints: Taints = ()
    installation: str = ""
    """The random ID of the agent's data directory. Two directories cannot act as the same node at once."""
    gpus: Gpus = NO_GPUS
    pool: PoolName = DEFAULT_POOL
    bridge: bool = True
    """Whether the node has a bridge network. Without one, workloads use the host network by default."""
    cpus: Cpus = NO_CPUS
    catalog: tuple[int, int] | None = None
    """The (generation, index) of the catalog to continue from, or zeros. None to get it all without subscribing."""
    position: LogPosition | None = None
    """The newest position that this node has received."""
    topics: Topics = ()
    """The node's topics so far. A partial catalog would otherwise lack them until the first subscription."""
    network_digest: int = 0
    """If the node has a partial catalog, the last of its `CatalogBatch.network_digests`."""


class SessionAccepted(Struct, frozen=True, gc=False, array_like=True, tag=2):
    """The replica has accepted the session."""

    cluster_id: str
    replica: str
    leader: str | None
    lease_ms: int = 0
    """The lease duration, from which the agent derives its heartbeat interval. Each confirmation repeats it."""
    heartbeat_ms: int = 0
    """The heartbeat interval that a large cluster requires, or 0 if the agent's own setting applies."""
    supports_subscriptions: bool = False
    """False for a fork, which sends every catalog change at once."""
    revert_alert: str = ""
    """Set if the log has gone back. The session then only renews the lease."""


class SessionRefused(Struct, frozen=True, gc=False, array_like=True, tag=3):
    """The replica rejects or ends the session, and then closes the WebSocket."""

    code: str
    message: str
    hint: str


class Heartbeat(Struct, frozen=True, gc=False, array_like=True, tag=4):
    """A lease renewal. `number` increases within one agent process."""

    number: Serial
    usage: UsageByAllocation
    node_usage: tuple[int, int]
    """(cpu_ns, memory_bytes) of all workloads of the node."""
    progress: Annotated[
        dict[Identity, Annotated[str, Meta(max_length=PROGRESS_CHARS_MAX)]], Meta(max_length=PROGRESS_MAX)
    ] = {}
    """What each allocation that is being prepared is waiting for. It never enters the Raft log."""
    images: ImageNames | None = None
    """The node's cached images, or None if they are unchanged in this session."""
    metrics: NodeMetrics | None = None
    undecided: Annotated[tuple[tuple[Identity, Epoch, Identity], ...], Meta(max_length=UNDECIDED_MAX)] = ()
    """The provisional attempts that no committed `Desired` has listed yet, as (allocation, epoch, origin)."""
    usage_omitted: bool = False
    """Whether `usage` and `metrics` were left out to save CPU. The previous ones of this session then still apply."""
    unsteady: Annotated[tuple[Identity, ...], Meta(max_length=ALLOCATIONS_MAX)] = ()
    """The allocations that were starting or not ready during their sample in `usage`. It is left out with `usage`."""
    volumes: InventoryUpdate | None = None


class HeartbeatConfirmed(Struct, frozen=True, gc=False, array_like=True, tag=5):
    """Confirms renewal `number`: a quorum round that the leader started after receiving it has succeeded.

    The lease lasts `lease_ms` from when the agent *sent* that heartbeat, and is valid for the registration with log
    index `registration`. A `lease_ms` of 0 means that the session is healthy but no lease is granted.
    """

    number: int
    index: int
    lease_ms: int = 0
    registration: int = 0
    replicas: tuple[str, ...] = ()
    """The addresses of replicas that joined after bootstrap, or () if unchanged in this session."""
    heartbeat_ms: int = 0
    """As in `SessionAccepted`."""
    committed_status: int = 0
    """The number of a committed status whose acknowledgement was deferred, or 0. See `Status.may_defer`."""
    position: LogPosition | None = None
    fallback: tuple[str, str] | None = None
    """In a large cluster, the ID and link address of the replica to dial first if this session is lost."""


class Assignment(Struct, frozen=True, gc=False, array_like=True):
    """An allocation that the node must run. `epoch`, the log index of its placement, is the fencing token."""

    allocation: str
    epoch: int
    attempt: int
    workload: Workload
    gpus: tuple[int, ...] = ()
    """The GPU devices assigned to it, exclusively or shared."""
    requests: Capacity = NO_CAPACITY
    """The attempt's resource requests, which determine its share under contention."""
    ports: tuple[PortMapping, ...] = ()
    """The attempt's ports, with the dynamic host ports filled in."""
    labels: tuple[tuple[str, str], ...] = ()
    """The labels of its revision, which network policies select."""
    traceparent: str = ""
    """The trace that its start belongs to, if any."""
    origin: str = ""
    """In a provisional session, the fork's origin if the fork placed the attempt. Otherwise empty."""
    migration: Migration | None = None
    """The migration whose source or destination it is. The assignment is sent again whenever this changes."""
    cpus: tuple[int, ...] = ()
    """The IDs of its exclusive CPUs."""
    priority: int = 0
    """The job's priority, which protects the attempt from the OOM killer."""
    min_ready_ms: int = 0
    """The job's ``minReadySeconds``. Until the attempt has been ready for this long, its usage counts as start-up."""
    volumes: tuple[AssignedVolume, ...] = ()
    """The attempt's local volumes. The assignment is sent again whenever they change."""
    images: tuple[tuple[str, str], ...] = ()
    """The revision's `Pins.images`. For an empty digest, the agent must send a `DigestRequest` before it starts."""
    is_update: bool = False
    """Whether its revision replaces an earlier one. A tag is then resolved by the registry, and not by the cache."""
    restart_policy: RestartPolicy = RestartPolicy.NEVER
    """The job's policy, by which the node restarts the attempt's containers."""
    retries: int = 0
    """How many failures of those containers the job's ``backoffLimit`` still allows, or -1 for any number."""
    restarts_epoch: int = 0
    """The attempt that it restarts in place, and whose `emptyDir` volumes it takes over, or 0."""
    streak: int = 0
    """How many short runs in a row the earlier attempts ended with. The node's backoff continues from there."""
    hand_back: bool = False
    """Whether the node should end the attempt instead of restarting a failed container. Sent during the backoff."""
    mems: tuple[int, ...] = ()
    """The NUMA nodes to which its memory is bound. Empty allows all."""


class StopOrder(Struct, frozen=True, gc=False, array_like=True):
    """A committed stop record."""

    allocation: str
    epoch: int
    index: int


class Desired(Struct, frozen=True, gc=False, array_like=True, tag=6):
    """The node's desired state at log `index`, in full or as a delta. Sent only after a read barrier.

    A message too large for one frame is split into consecutive parts with the same generation and index.
    """

    generation: int
    index: int
    assignments: tuple[Assignment, ...]
    stops: tuple[StopOrder, ...]
    registration: int = 0
    """The log index of the node's registration. Fenced workloads start only under a lease for the same one."""
    unsure: tuple[Key, ...] = ()
    """The attempts that the node must report again because it was lost."""
    more: bool = False
    """Whether another part of this message follows."""
    since: int = 0
    """For a delta, the index of the previous message. 0 for a full set."""
    gone: tuple[Key, ...] = ()
    """The attempts removed since the previous message, because the node reported their exit."""
    removed_volumes: tuple[tuple[str, int], ...] = ()
    """The local volumes to delete, as (``namespace/name``, the volume's index)."""
    committed_status: int = 0
    """As in `HeartbeatConfirmed`."""
    position: LogPosition | None = None


class Status(Struct, frozen=True, gc=False, array_like=True, tag=7):
    """Status reports to commit. The agent resends the message until it is acknowledged.

    `known_index` is the highest `Desired.index` that the agent has seen. `unknown` lists the (allocation, epoch) pairs
    that run on the node but are not in its desired state. The replica first applies up to `known_index`, and then
    responds to each with a stop order or an assignment.
    """

    number: int
    known_index: int
    reports: tuple[AllocationStatus, ...]
    unknown: tuple[tuple[Identity, Epoch], ...]
    migrations: Annotated[tuple[MigrationReport, ...], Meta(max_length=REPORTS_MAX)] = ()
    may_defer: bool = False
    """Whether the next `Desired` or `HeartbeatConfirmed` may acknowledge it. The replica then retries a failed commit.

    If the agent has more to report before that, it repeats these reports in its next status.
    """


class StatusCommitted(Struct, frozen=True, gc=False, array_like=True, tag=8):
    """Acknowledges that status `number` was committed and applied at `index`."""

    number: int
    index: int


class LogsRequest(Struct, frozen=True, gc=False, array_like=True, tag=9):
    """A request for workload logs. `cursor` is "" to read from the start, or the cursor last returned."""

    id: int
    allocation: str
    cursor: str
    lines_max: Annotated[int, Meta(ge=1, le=10_000)]
    wait_ms: int
    """How long to wait for new lines if there are none."""
    epoch: Epoch = 0
    """Read only this attempt. With 0, start at the newest and continue with later ones."""
    raw: bool = False
    """Return the bytes as they were written, instead of lines."""
    run: int | None = None
    """With `epoch`, read only one finished run of a container: the run that followed this many restarts."""


class LogLine(Struct, frozen=True, gc=False, array_like=True):
    """One log line. `t` is when its end was written, in Unix seconds. It can be up to 0.2 s late; see `earliest`."""

    t: float
    stream: str
    text: str
    data: bytes = b""
    """For a raw request, a piece of the stream instead of `text`."""
    skipped: int = 0
    """How many bytes before `text` or `data` were trimmed."""
    earliest: float | None = None
    """Set if the time is less certain. The line was then written between this time, which may be 0, and `t`."""
    partial: bool = False
    """Whether the line was too long, and continues in the stream's next line."""


class LogsReply(Struct, frozen=True, gc=False, array_like=True, tag=10):
    """The response to a `LogsRequest`. `ended` means that no more lines will come. `error` is a code or ""."""

    id: int
    lines: tuple[LogLine, ...]
    cursor: str
    ended: bool
    error: str
    current: bool = False
    """Whether everything written so far has been read."""


EXEC_CHUNK_BYTES = 64 << 10
EXEC_IDLE_S = 15.0
"""An agent kills the command of an exec session that has had no request for this long."""
TerminalSize = tuple[Annotated[int, Meta(ge=0, le=65535)], Annotated[int, Meta(ge=0, le=65535)]]
"""(rows, columns)."""


class ExecStart(Struct, frozen=True, forbid_unknown_fields=True, tag=True):
    """Start a command in a running attempt. Repeating this for the same session has no effect."""

    argv: Annotated[
        tuple[Annotated[str, Meta(max_length=32 << 10, pattern=r"^[^\x00]*$")], ...],
        Meta(min_length=1, max_length=1024),
    ]
    size: TerminalSize | None = None
    """The size of the command's terminal, or None for pipes."""
    container: Name | None = None
    """The container to run it in. Default: the main one."""

    def __post_init__(self) -> None:
        """Raise ValueError if the command is too long. This also runs on decoding."""
        if sum(len(part.encode()) for part in self.argv) > 32 << 10:
            raise ValueError("the command is longer than 32 KiB")

    def __repr__(self) -> str:
        return "ExecStart(...)"


class ExecStep(Struct, frozen=True, forbid_unknown_fields=True, tag=True):
    """Read the command's output, or else write its input. An empty step only keeps the session open."""

    read: tuple[Serial, Serial] | None = None
    """How many bytes of stdout and stderr the client has received. The response continues from there."""
    stdin: Annotated[bytes, Meta(max_length=EXEC_CHUNK_BYTES)] = b""
    offset: Serial = 0
    """The position of `stdin` in the input. Repeat the step until the response's `written` is beyond it."""
    eof: bool = False
    size: TerminalSize | None = None
    close: bool = False
    """End the session, and kill the command if it still runs."""
    wait_ms: Annotated[int, Meta(ge=0, le=5_000)] = 0
    """How long to wait for output, or for the input to be accepted."""

    def __repr__(self) -> str:
        return "ExecStep(...)"


class ExecRequest(Struct, frozen=True, gc=False, array_like=True, tag=30):
    """A request in an exec session. Like its reply, it is never traced."""

    id: int
    allocation: Identity
    epoch: Epoch
    session: ShortText
    action: ExecStart | ExecStep

    @property
    def wait_ms(self) -> int:
        """How long the agent may hold the request."""
        return self.action.wait_ms if isinstance(self.action, ExecStep) else 0


class ExecReply(Struct, frozen=True, gc=False, array_like=True, tag=31):
    """The response to an `ExecRequest`. `status` is set once the command has exited and this is its last output."""

    id: int
    written: int = 0
    stdout: bytes = b""
    stderr: bytes = b""
    status: int | None = None
    error: str = ""

    def __repr__(self) -> str:
        return f"ExecReply(id={self.id}, status={self.status}, error={self.error!r})"


PROBE_PEERS_MAX = 8
PROBE_MS = 7_000
ProbePeers = Annotated[tuple[ShortText, ...], Meta(max_length=PROBE_PEERS_MAX)]


class ProbeRequest(Struct, frozen=True, gc=False, array_like=True, tag=32):
    """A request to ping other nodes, by name, through the workload network."""

    id: int
    peers: ProbePeers

    @property
    def wait_ms(self) -> int:
        """How long the agent may hold the request."""
        return PROBE_MS


class ProbeReply(Struct, frozen=True, gc=False, array_like=True, tag=33):
    """The response to a `ProbeRequest`."""

    id: int
    mtu: Annotated[int, Meta(ge=0, le=65_535)] = 0
    """The MTU of the node's workloads."""
    paths: Annotated[tuple[PeerPath, ...], Meta(max_length=PROBE_PEERS_MAX)] = ()
    failure: str = ""
    """Why the node's own network does not work. There are then no `paths`."""


AgentRequest = LogsRequest | ExecRequest | ProbeRequest
AgentReply = LogsReply | ExecReply | ProbeReply


class ValuesRequest(Struct, frozen=True, gc=False, array_like=True, tag=23):
    """An agent's request for the values of a secret or config map that one of its attempts refers to."""

    allocation: Identity
    epoch: Epoch
    kind: Kind
    name: ObjectName
    id: Serial = 0
    known_index: Serial = 0
    """The `ValuesReply.index` of the values that the agent has. They are not sent again."""


class DigestRequest(Struct, frozen=True, gc=False, array_like=True, tag=25):
    """An agent's request to pin an image of an attempt's revision to `digest`, unless it has been pinned already."""

    allocation: Identity
    epoch: Epoch
    image: ImageName
    digest: ImageDigest
    id: Serial = 0


PinnedRequest = ValuesRequest | DigestRequest


class ValuesReply(Struct, frozen=True, gc=False, array_like=True, tag=24):
    """The response to a `ValuesRequest` or `DigestRequest`. It is sent only after a read barrier."""

    id: int
    values: dict[str, bytes] | None = None
    """The values that the attempt refers to, or None if they are known or absent, or `error` is set."""
    error: str = ""
    """Why the request was refused or the values cannot be decrypted."""
    digest: ImageDigest = ""
    """The digest that the image is pinned to."""
    index: int = 0
    """The log index that wrote this version of the object, or 0 if it does not exist."""

    def __repr__(self) -> str:
        return f"ValuesReply(id={self.id}, error={self.error!r})"


class Goodbye(Struct, frozen=True, gc=False, array_like=True, tag=11):
    """A graceful close. An agent that receives it reconnects to another replica."""

    why: str
    address: str = ""
    """In a redirect, the owner's link address. The agent dials it only if it knows it as a replica's."""
    owner: str = ""
    """In a redirect, the replica that owns the node's shard."""
    is_optional: bool = False
    """The replica keeps serving the session. The agent closes it once it has a connection to `owner`."""


SessionMessage = (
    AgentHello
    | SessionAccepted
    | SessionRefused
    | Heartbeat
    | HeartbeatConfirmed
    | Desired
    | CatalogUpdate
    | CatalogBatch
    | CatalogSubscription
    | Status
    | StatusCommitted
    | ValuesRequest
    | DigestRequest
    | ValuesReply
    | LogsRequest
    | LogsReply
    | ExecRequest
    | ExecReply
    | ProbeRequest
    | ProbeReply
    | Goodbye
)


class Frame(Struct, frozen=True, gc=False, array_like=True):
    """One WebSocket binary message: trace id, Lamport clock, hybrid logical clock, message."""

    m: ShortText
    lc: LogicalClock
    hlc: LogicalClock
    body: SessionMessage


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Frame)


def encode_frame(frame: Frame) -> bytes:
    """Encode a frame."""
    return _encoder.encode(frame)


def decode_frame(data: bytes) -> Frame:
    """Inverse of `encode_frame`; raises msgspec.DecodeError or ValidationError."""
    return _decoder.decode(data)

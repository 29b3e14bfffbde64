"""Events of the scheduler's core."""

from __future__ import annotations

from typing import Any

from cluster.trace_codes import WinningEdit
from cluster.trace_events.base import Applied, Declaration


class Node(Applied, frozen=True, tag="node"):
    """A node registered, was lost or removed, or changed its state, labels or taints."""

    do: str
    node: str
    incarnation: str
    """The incarnation of the node's sandboxer."""
    state: str
    boot: str = ""
    installation: str = ""
    capacity: dict[str, int] = {}
    pool: str = ""
    address: str = ""
    subnet: str = ""
    numa_memory: list[int] = []
    """The bytes of memory that can be bound to each NUMA node."""
    by: str = ""
    """The replica that declared the node lost."""
    silent_ms: int = 0
    unknown: int = 0
    """The number of attempts whose state became unknown with the loss."""
    time_ms: int = 0
    labels: dict[str, str] = {}
    taints: list[str] = []
    evicted: list[str] = []
    """The allocations that a new taint evicts."""


class Pool(Applied, frozen=True, tag="pool"):
    """The settings of a node pool changed."""

    pool: str
    cpu_percent: int
    """Allocatable CPU as a percentage of capacity."""
    memory_percent: int
    rebalance: list[str] = []
    """The enabled rebalancing strategies."""
    max_moves: int = 0
    cooldown_s: int = 0


class Job(Applied, frozen=True, tag="job"):
    """A job was submitted, stopped or collected. A field that only repeats a default of the job file is absent."""

    do: str
    job: str
    version: int
    request_id: str = ""
    outcome: str = ""
    timestamp_us: int = 0
    """The commit timestamp."""
    revises: bool = False
    """The submission changed what the job's attempts run, so it cannot be applied to them in place."""
    replicas: int = 0
    gaps: list[int] = []
    """The ordinals below the last replica's that have no allocation, because a scale-down kept better copies."""
    needed: int = 0
    """The allocations that the disruption budget keeps running."""
    together: int = 0
    """The size of the gang."""
    stays_s: int = 0
    """The shortest toleration of a taint."""
    grace_s: int = 0
    """The termination grace period."""
    overlap: str = ""
    """The concurrency policy of a cron job."""
    rolls: dict[str, int] = {}
    """The limits of the rollout that begins."""
    surge: dict[str, int] = {}
    """The limits of rollouts, if the job may surge."""
    available: bool = False
    """The job may be changed without a quorum."""
    priority: int = 0
    estimate_ms: int = 0
    rules: dict[str, int] = {}
    """The rules for a job as a whole, such as `parallelism`, `ordered`, or `recreates` with the revision's version."""
    system: bool = False
    restart_policy: str = "Always"
    backoff_limit: int = -1
    rows: int = 0
    """The attempt rows that remain after a collection."""


class Rollout(Applied, frozen=True, tag="roll"):
    """A rollout advanced, a run of a cron job became due, or a rule ended a run of a batch job."""

    job: str
    version: int
    phase: str
    replaced: list[int] = []
    """The ordinals that are stopped to be replaced."""
    moved: list[int] = []
    tied: bool = False
    surge: int = 0
    back_to: int = 0
    """The version that an automatic rollback returns to."""
    due_ms: int = 0
    why: str = ""
    """The rule that ended the run, such as `BackoffLimitExceeded`, or why a run was skipped."""


class Quarantine(Applied, frozen=True, tag="quarantine"):
    """A job was set aside, because planning it failed with an internal error."""

    job: str
    version: int
    why: str


class Place(Applied, frozen=True, tag="place"):
    """An attempt was bound to a node, refused or released."""

    do: str
    allocation: str
    attempt: int
    job: str
    node: str
    epoch: int
    """The attempt's fencing token."""
    requests: dict[str, int]
    ports: list[int | str]
    by: str
    """The replica that planned the placement."""
    why: str
    chosen: str = ""
    """Why this node was chosen. It is recorded for the first ten allocations of a job."""
    code: str = ""
    """The error code of a refusal."""
    at_submission: bool = False
    """The placement was committed together with the job's submission."""
    ended_as: str = ""
    """The final state of a released attempt, such as `complete` or `failed`."""
    exit_reason: str = ""
    gpus: dict[str, Any] = {}
    """The `devices`, and the `thousandths` of each."""
    cpus: list[int] = []
    """The exclusive CPUs."""
    mems: list[int] = []
    """The NUMA nodes to which the requested memory is bound."""
    volumes: dict[str, bool] = {}
    driver: str = ""
    held: dict[str, int] = {}
    """After a release, the requests that stay held for the allocation's next attempt, if that fits on the node."""
    shared: dict[str, int] = {}
    """After a release, the requests that stay held on the node for any allocation of the job."""
    earlier_version: int = 0
    """The job version that the attempt runs, if that belongs to an earlier revision than the current one."""
    migrates: int = 0
    """The epoch of the source, if the attempt is the destination of a migration."""
    state: str = ""
    ring: int = 0
    """The shard epoch at planning time."""
    ring_now: int = 0
    owner: str | None = None
    """The replica that owns the node now."""
    owner_then: str | None = None
    """The replica that owned the node at planning time, if the shard epoch has changed."""


class Blocked(Declaration, frozen=True, tag="blocked"):
    """A planner found no node for a job. After a burst of ten, it traces only one job in two seconds."""

    job: str
    allocations: list[str]
    """The first few of the pending allocations."""
    why: str


class Proposal(Declaration, frozen=True, tag="proposal"):
    """A replica forwarded a client's write to the leader (`forward`), or the leader put it into its log (`append`)."""

    do: str
    id: str
    """The request ID."""
    to: str = ""
    term: int = 0
    index: int = 0


class Status(Applied, frozen=True, tag="status"):
    """Status reports of a node were applied."""

    node: str
    reports: list[tuple[str, int, int, str]]
    """(allocation, epoch, sequence number, state) of each report."""


class Preempt(Applied, frozen=True, tag="preempt"):
    """Allocations were preempted for a job, or a gang was stopped as a whole."""

    job: str
    victims: list[str]
    allocation: str = ""
    node: str = ""
    gang: str = ""
    """What happens to the gang, such as `requeue`."""


class Reserve(Applied, frozen=True, tag="reserve"):
    """Nodes were reserved for a blocked job. An empty `job` ends the pool's reservation."""

    job: str
    nodes: list[str]
    pool: str = ""


class Restart(Applied, frozen=True, tag="restart"):
    """A node reported that a container has exited and awaits its restart (`wait`), or was restarted (`start`)."""

    do: str
    allocation: str
    job: str
    node: str
    container: str
    restarts: int
    """How often the node has restarted it within the attempt."""
    why: str
    """The code or the reason of its last exit."""


class HoldReleased(Applied, frozen=True, tag="hold-released"):
    """Capacity that was held for a job's next attempts was released, because they cannot use it."""

    job: str


class Keep(Applied, frozen=True, tag="keep"):
    """The copy on a returned node was `kept` or is `outdated`, or an attempt `succeeded` before its stop arrived."""

    do: str
    allocation: str
    job: str
    node: str
    """The node of the copy."""
    epoch: int
    """The allocation's newest attempt from now on."""
    stopped: list[int]
    """The epochs of the attempts that must stop, or have ended."""


class Uncharge(Applied, frozen=True, tag="uncharge"):
    """A surplus attempt on a lost node no longer counts towards its namespace's quota."""

    allocation: str
    job: str
    node: str
    epoch: int


class Migrate(Applied, frozen=True, tag="migrate"):
    """A migration entered the phase `do`."""

    do: str
    id: int
    allocation: str
    job: str
    source_epoch: int
    source: str
    destination: str
    method: str
    why: str
    requester: str = ""
    """In the first event of a migration that belongs to a batch of moves: the batch's requester."""
    source_lost: bool = False
    """After an abort, the paused source could not be resumed, and is stopped."""


class LiveDrain(Applied, frozen=True, tag="live-drain"):
    """A drain that migrates a node's allocations began or ended."""

    do: str
    node: str
    why: str
    """The error that ended the drain, if any."""


class Shard(Applied, frozen=True, tag="shard"):
    """The nodes were divided among another set of replicas."""

    epoch: int
    owners: list[str]
    by: str
    moved_ppm: int
    """The share of the ring that changed its owner."""
    why: str
    probes: list[str | None]
    """The owners of a fixed set of keys."""
    time_ms: int = 0
    """The leader's Unix time when it decided."""


class Namespace(Applied, frozen=True, tag="namespace"):
    """The settings of a namespace changed."""

    namespace: str
    quota: dict[str, int]
    weight: int
    minimum_isolation: str
    shares: dict[str, int] = {}


class Profile(Applied, frozen=True, tag="profile"):
    """The default scheduling profile of a namespace changed."""

    namespace: str
    profile: str


class Object(Applied, frozen=True, tag="object"):
    """A secret or a config was written or deleted."""

    do: str
    type: str
    object: str


class Token(Applied, frozen=True, tag="token"):
    """API tokens were revoked."""

    revoked: list[str]


class Address(Applied, frozen=True, tag="address"):
    """A virtual IP address was assigned or freed."""

    do: str
    owner: str
    address: str


class Volume(Applied, frozen=True, tag="volume"):
    """A volume changed its state."""

    do: str
    volume: str
    node: str
    state: str


class Session(Applied, frozen=True, tag="session"):
    """A client session was opened or ended."""

    do: str
    session: str
    ttl_ms: int = 0
    client: str = ""


class Lock(Declaration, frozen=True, tag="lock"):
    """A lock changed. With `do` = `write`, a fuzzer client used its token on a fenced resource instead."""

    do: str
    lock: str
    token: int | tuple[int, int]
    """The fencing token. In a write, it is preceded by the cluster's generation."""
    index: int = 0
    session: str = ""
    request: dict[str, Any] = {}
    """The `session` and `serial` of the command."""
    client: str = ""
    accepted: bool = False
    """The fenced resource accepted the write."""


class Version(Declaration, frozen=True, tag="version"):
    """A job was read as of the timestamp `at_us`."""

    job: str
    at_us: int
    version: int = 0
    """Absent if the job did not exist."""
    timestamp_us: int = 0


class Provisional(Declaration, frozen=True, tag="provisional"):
    """A replica without a quorum, or an agent that works for one, took a provisional step."""

    do: str
    origin: str = ""
    """The fork: its replica and its ID."""
    base: int = 0
    """The committed index that the fork starts from."""
    edits: int = 0
    upto: int = 0
    job: str = ""
    action: str = ""
    request_id: str = ""
    edit: int = 0
    """The provisional index of the edit."""
    edit_hlc: int = 0
    replicas: int = 0
    version: int = 0
    available: bool = False
    tokens: list[str] = []
    """The IDs of the API tokens that authorised the edit."""
    replaced: list[int] = []
    allocation: str = ""
    epoch: int = 0
    node: str = ""
    replica: str = ""
    requests: dict[str, int] = {}
    capacity: dict[str, int] = {}
    why: str = ""
    chosen: str = ""


class Merge(Applied, frozen=True, tag="merge"):
    """The merge of a fork decided a provisional edit or attempt, or is complete."""

    do: str
    origin: str
    job: str = ""
    base: int = 0
    subject: str = ""
    why: str = ""
    action: str = ""
    request_id: str = ""
    edit: int = 0
    edit_hlc: int = 0
    overridden: bool = False
    """An edit that was merged earlier lost to this fork."""
    lost_to: WinningEdit | None = None
    stop_against_update: bool = False
    """Exactly one of the two conflicting edits is a stop."""
    allocation: str = ""
    epoch: int = 0
    node: str = ""
    ended: bool = False
    upto: int = 0

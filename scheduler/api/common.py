"""The dependencies, query types and helpers that the API handlers share."""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Annotated, Generic, Protocol, TypedDict, TypeVar

import msgspec
import structlog
from msgspec import Meta, Struct

from cluster.errors import BadRequest
from cluster.http.server import Call
from cluster.protocols import File
from raft.messages import Snapshot
from scheduler.api.endpoints.usage import UsageHandlers
from scheduler.api.heavy_reads import Turns, dry_run_turns, explanation_turns
from scheduler.api.security.audit import AuditReader
from scheduler.encryption import Keyring
from scheduler.errors import JobError, JobNotFound
from scheduler.explain.merges import lost_edit
from scheduler.leases.clients import ClientSessions
from scheduler.model.commands import ApiToken, Command, NodeChange, Serial, SubmitJob
from scheduler.model.responses.explain import Explanation
from scheduler.model.timeouts import WAIT_S_MAX
from scheduler.model.types import NAME_PATTERN
from scheduler.protocols import Trace
from scheduler.provisional.service import ProvisionalService
from scheduler.replication.events import EventBroker
from scheduler.replication.health import ClusterHealth, ReplicaStatus
from scheduler.replication.members import Members
from scheduler.replication.overload import SubmissionLimiter
from scheduler.replication.proposals import Applied, Proposer
from scheduler.sessions.catalog import CatalogPublisher
from scheduler.sessions.logs import LogReader
from scheduler.sessions.relay import AgentRelay
from scheduler.state import ClusterState
from scheduler.state.tables.jobs import JobRecord

K = TypeVar("K", str, int)
T = TypeVar("T")
_log = structlog.get_logger("api")

READ_S = 3.0
WRITE_S = WAIT_S_MAX
HINT_NAMESPACES_MAX = 3
CHUNK_ITEMS = 64
"""List items to serialise before yielding to the event loop: about a millisecond of work."""
CHUNK_KEYS = 4096
"""Keys to sort before yielding to the event loop."""
PAGE_ITEMS_MAX = 1000
PAGE_BYTES_MAX = 1 << 20
"""A page ends with the item that takes it over this size."""
NAMES_LISTED_MAX = 100
"""The most names in a list inside an item, such as the nodes of a pool. The item also has their total."""
STATUS_TIMEOUT_S = 0.4
"""Timeout for collecting status from the other replicas."""


class ReadQuery(Struct, frozen=True):
    """Query parameters that every read accepts."""

    stale: bool = False
    """Read this replica's applied state without a quorum check."""


class JobReadQuery(ReadQuery, frozen=True):
    """Query parameters of a read that a replica without a quorum answers provisionally, for available jobs."""

    prefer_quorum: bool = False
    """Fail with `no-quorum` instead of answering provisionally, so that another replica can be tried."""


Limit = Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX, description="The most items in one page.")]


class PageQuery(ReadQuery, frozen=True):
    """Query parameters of a paginated read. The response has a ``next_token`` unless it is the last page."""

    limit: Limit = PAGE_ITEMS_MAX
    next_token: Annotated[str, Meta(max_length=1024, description="From the previous page.")] = ""


class ListQuery(PageQuery, frozen=True):
    """Query parameters of a list that is sorted by ID."""

    prefix: Annotated[str, Meta(max_length=512, description="List only the IDs that start with this.")] = ""


class NamespaceListQuery(ListQuery, frozen=True):
    """Query parameters of a list whose IDs are ``namespace/name``."""

    namespace: Annotated[str, Meta(max_length=253)] = ""
    """Empty matches all namespaces."""


class IdempotencyQuery(Struct, frozen=True):
    """Query parameters that make a write idempotent: a client session and a serial number within it.

    A retry with the same pair returns the original result and has no further effect.
    """

    session: Annotated[str, Meta(max_length=253)] = ""
    serial: Serial = 0


class Written(TypedDict):
    """The fields of a `WriteResponse`, as keyword arguments."""

    index: int
    outcome: str


class Page(Struct, Generic[T], frozen=True):
    """The items of one page. The `next_token` of the last page is ""."""

    items: list[T]
    next_token: str


class Snapshots(Protocol):
    """A source of durable snapshots of this replica's state."""

    async def __call__(self, index: int, *, timeout_s: float) -> tuple[Snapshot, File]:
        """Return a snapshot that covers `index`, and its open file. The caller closes the file."""
        ...


class Services(Struct, frozen=True, kw_only=True):
    """The parts of a replica that the API handlers use.

    Attributes:
        node: This replica's ID.
        state: The replicated state. Handlers only read it.
        proposer: Proposes commands and takes read barriers.
        submit: Proposes a job's submission, with its placements if possible. The fork has None, because all its edits
            must go through `proposer`, which records the caller's token for the merge.
        wall_ms: Returns Unix time in milliseconds.
        is_clock_checked: Whether a second replica's clock confirms `wall_ms`, or there is no other replica.
        is_revoked_in_log: Whether an entry that a restarted replica has not applied yet revokes a token.
        explainers: Each adds a feature's fields to a job's explanation.
        commit_wait: With commit wait, returns once a timestamp has passed. `proposer` does this for its results.
        check_usable: Raises StateDiverged while the local state must not be used.
        clients: Client sessions and locks.
        keyring: Encrypts and decrypts secrets.
        audit: The audit log.
        absent: Returns the nodes that the planner does not use, because they lack a session or a lease.
        ca_pem: The certificate of the CA, or "" without TLS.
        generation: Returns the cluster generation, which every restore increments.
        provisional: Available mode.
        submissions: Rejects job submissions under overload.
        dry_runs, explanations: Limit these reads.
        forked: The services that handle requests on the fork. Their own `forked` is None.
    """

    node: str
    state: ClusterState
    catalog: CatalogPublisher
    proposer: Proposer
    submit: Callable[[SubmitJob], Awaitable[Applied]] | None
    health: ClusterHealth
    agents: AgentRelay
    log_reader: LogReader
    usage: UsageHandlers
    explainers: Sequence[Callable[[JobRecord, Explanation], Awaitable[Explanation]]]
    members: Members
    snapshot: Snapshots
    event_broker: EventBroker
    trace: Trace
    wall_ms: Callable[[], int]
    is_clock_checked: Callable[[], bool]
    is_revoked_in_log: Callable[[ApiToken], bool]
    commit_wait: Callable[[int], Awaitable[None]]
    check_usable: Callable[[], None]
    clients: ClientSessions
    keyring: Keyring
    audit: AuditReader
    absent: Callable[[], Sequence[str]] = tuple
    ca_pem: str = ""
    generation: Callable[[], int]
    provisional: ProvisionalService
    submissions: SubmissionLimiter
    dry_runs: Turns = msgspec.field(default_factory=dry_run_turns)
    explanations: Turns = msgspec.field(default_factory=explanation_turns)
    forked: Services | None = None

    async def read_barrier(self, query: ReadQuery) -> None:
        """Wait for a read barrier, unless the query allows stale data.

        Raises:
            NoQuorum, NotLeader: No leader confirmed the read in time.
        """
        if not query.stale:
            await self.proposer.barrier(timeout_s=READ_S)

    async def checked_wall_ms(self) -> int:
        """Return the Unix time by which to validate a request or compute an expiry. Raises like `read_barrier`.

        The leader corrects a command's `time_ms`, but not what a handler has derived from a wrong clock.
        """
        if not self.is_clock_checked():
            await self.proposer.barrier(timeout_s=READ_S)  # this brings the peers' clocks, and the log's time for a tie
        return self.wall_ms()

    def job_not_found(self, key: str) -> JobNotFound:
        """Build the error for a missing job. The hint lists other namespaces that have a job of that name."""
        others = sorted(job.namespace for job in self.state.store.jobs if job.name == key.partition("/")[2])
        hint = (
            f"there is one in namespace {', '.join(others[:HINT_NAMESPACES_MAX])}" if others else "see `skerry job ls`"
        )
        if lost_edit(self.state.store, key):
            hint = f"a provisional edit of it was not applied; see `skerry job history {key}`"
        return JobNotFound(f"there is no job {key}", hint=hint, job=key)

    def report_bug(self, error: JobError) -> str:
        """Log an internal error that a read ran into, and return the reason to show.

        The job is not quarantined: a read changes nothing. If the error affects scheduling, the planner will meet it.
        """
        _log.error("a read failed on a job", job=error.job, why=error.reason, exc_info=error)
        return str(error)

    async def change(self, query: IdempotencyQuery, command: NodeChange) -> Applied:
        """Propose a node change and wait until it is applied. With a session in `query`, it applies at most once.

        Raises:
            CommandRejected: The state machine rejected the command.
            SkerryError: The proposal failed, or its outcome is unknown.
        """
        if query.session:
            return await self.clients.apply_once(query.session, query.serial, command, timeout_s=WRITE_S)
        applied = await self.proposer.propose(command, timeout_s=WRITE_S)
        applied.checked_result()
        return applied

    async def write(self, command: Command) -> Written:
        """Propose a command and return the ``index`` and ``outcome`` of its response. Raises like `change`."""
        result = (await self.proposer.propose(command, timeout_s=WRITE_S)).checked_result()
        return {"index": result.index, "outcome": result.outcome}

    async def disconnected_nodes(self) -> list[str]:
        """Return the registered nodes that have no agent session on any replica, or no lease, sorted."""
        sessions = session_holders(await self.replica_statuses())
        nodes = self.state.store.nodes.slot_of
        absent = set(self.absent())
        found = sorted([node for node in nodes if node not in sessions or node in absent])
        if len(nodes) > CHUNK_KEYS:
            await asyncio.sleep(0)  # the caller goes on to evaluate every node
        return found

    async def replica_statuses(self, *, digest: bool = False) -> list[ReplicaStatus]:
        """Collect the status of every replica, with a short timeout."""
        return await self.health.gather(timeout_s=STATUS_TIMEOUT_S, digest=digest)


def session_holders(rows: list[ReplicaStatus]) -> dict[str, tuple[str, tuple[int, int]]]:
    """Return (replica that holds its session, resource usage) by node.

    A redirected node briefly has no session, which is no failure. It counts for its old replica until it has a new one.
    """
    redirected = {node: (row.id, (0, 0)) for row in rows for node in row.redirected}
    return redirected | {node: (row.id, usage) for row in rows for node, usage in row.sessions.items()}


def page_token(field: str, last: str | int) -> str:
    """Return the token of the page that follows the key `last`. It holds no state, so every replica accepts it."""
    return base64.urlsafe_b64encode(msgspec.json.encode((field, last))).decode().rstrip("=")


def page_start(query: PageQuery, field: str, default: K) -> K:
    """Return the key after which the query's page starts, or `default` for the first page. Raises BadRequest."""
    if not query.next_token:
        return default
    with suppress(ValueError, msgspec.DecodeError):
        data = base64.b64decode(query.next_token + "==", altchars=b"-_")
        listed, last = msgspec.json.decode(data, type=tuple[str, str | Annotated[int, Meta(ge=0, le=1 << 53)]])
        if listed == field and isinstance(last, type(default)):
            return last
    hint = "omit it, or pass the next_token of the previous page"
    raise BadRequest(f"?next_token is not valid for a list of {field}", hint=hint, path="?next_token")


async def read_page(
    query: PageQuery,
    field: str,
    keys: Iterable[str],
    describe: Callable[[str], T | None],
    cost: Callable[[str], int] = lambda _: 1,
) -> Page[T]:
    """Return one page in key order, yielding to the event loop as it goes.

    At most `PAGE_ITEMS_MAX` keys are examined, so a filtered page may be short or empty and still not be the last.

    Args:
        query: Selects the page.
        field: The name of the list, so that its tokens fit no other list.
        keys: The distinct keys of all items, in any order. An iterator must not depend on data that can change.
        describe: Returns a key's item, or None if it is filtered out or has been removed meanwhile.
        cost: The work of describing an item, as a multiple of that for an ordinary one.

    Raises:
        BadRequest: The token is not one of this list.
    """
    after, prefix = page_start(query, field, ""), query.prefix if isinstance(query, ListQuery) else ""
    remaining, following = iter(list(keys) if isinstance(keys, Collection) else keys), list[str]()
    while chunk := list(islice(remaining, CHUNK_KEYS)):
        following += [key for key in chunk if key > after and key.startswith(prefix)]
        following = sorted(following)[: PAGE_ITEMS_MAX + 1]
        if len(chunk) == CHUNK_KEYS:
            await asyncio.sleep(0)
    items: list[T] = []
    size, work, examined = 0, 0, 0
    for key in following[:PAGE_ITEMS_MAX]:
        if (work := work + cost(key)) > CHUNK_ITEMS:
            work = cost(key)
            await asyncio.sleep(0)
        after, examined = key, examined + 1
        if (item := describe(key)) is not None:
            items.append(item)
            size += len(msgspec.json.encode(item))
            if len(items) == query.limit or size >= PAGE_BYTES_MAX:
                break
    return Page(items, page_token(field, after) if examined < len(following) else "")


def visible(call: Call, keys: Iterable[str]) -> Iterable[str]:
    """Keep the ``namespace/name`` keys that a `NamespaceListQuery` selects and the caller may see.

    Filter keys with this before `read_page`, because a page's token reveals the last key that was examined.
    """
    wanted = (call.query.namespace,) if call.query.namespace else call.caller.namespaces
    prefixes = tuple(f"{namespace}/" for namespace in wanted if call.caller.sees(namespace))
    copied = list(keys)
    return (key for key in copied if key.startswith(prefixes)) if wanted else copied


def valid_name(name: str, noun: str) -> str:
    """Return a name from a request's path. Raises BadRequest, which calls it a `noun`, if it is not valid."""
    if not re.fullmatch(NAME_PATTERN, name):
        raise BadRequest(f"{name[:64]!r} is not a valid {noun}", hint="use at most 63 lowercase letters, digits and -")
    return name

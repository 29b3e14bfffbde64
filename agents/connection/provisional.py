"""The agent's side of available mode: the journal, admission and eviction, and the session with a fork.

``scheduler/provisional/DESIGN.md`` has the rules. `ProvisionalWork` makes the decisions, and `ProvisionalSession` keeps
a second session open while the agent has none with a quorum.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

import msgspec
import structlog
from msgspec import Struct

from agents.connection.registration import Registration
from agents.connection.reporter import Reporter
from agents.connection.session import Dialer, Session, SessionHandler, dial, jitter_s
from agents.errors import BadFrame, SessionLost, SessionRejected, run_in_task
from agents.network.addresses import AddressPool
from agents.node.data_dir import DataDir
from agents.settings import AgentSettings
from agents.supervision.reconcile import EXITED, NEVER_STARTED, STARTING, Action, Reconciler
from cluster.net.interfaces import Client
from cluster.runtime.host import Host
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.model.agent_protocol import (
    PROVISIONAL_PATH,
    UNDECIDED_MAX,
    Assignment,
    Desired,
    Heartbeat,
    HeartbeatConfirmed,
    Key,
    Status,
)
from scheduler.model.commands import AllocationStatus, Identity
from scheduler.model.networking.catalog_stream import CatalogPage
from scheduler.model.provisional import ProvisionalIndex, is_provisional, origin_replica
from scheduler.model.resources import capacity_fields
from scheduler.model.types import Capacity, ExitReason, PortMapping
from scheduler.protocols import Trace

log = structlog.get_logger(__name__)

MERGE_WAIT_S: Final = 5.0
"""How old the session with the quorum must be before provisional work is evicted."""
SEARCH_DELAY_S: Final = 1.0
"""How long the agent looks only for a quorum. An ordinary failover takes less."""
SEARCH_INTERVAL_S_MAX: Final = 3.0
STAGGER_S: Final = 0.25
"""The head start that each replica has over the next one in the order of preference."""
CONNECTIONS_MAX: Final = 16


class Entry(Struct, frozen=True):
    """An admitted attempt in the journal. It has no part of the workload, which may hold secrets."""

    allocation: Identity
    epoch: ProvisionalIndex
    origin: Identity
    address: str
    """Where the agent reached the origin."""
    requests: Capacity
    ports: tuple[PortMapping, ...]
    needs_address: bool = True


def _amounts(capacity: Capacity) -> dict[str, int]:
    return {
        "cpu": capacity.cpu_millicores,
        "memory": capacity.memory_bytes,
        "pids": capacity.pids,
        "storage": capacity.storage_bytes,
        **capacity.extended,
    }


def _claim(item: Entry | Assignment) -> dict[str, int]:
    """Return what an attempt holds. Its allocation and host ports are resources of which a node has one each."""
    ports = {f"port {port.host_port}/{port.protocol}": 1 for port in item.ports}
    amounts = {name: amount for name, amount in _amounts(item.requests).items() if amount}
    if item.needs_address if isinstance(item, Entry) else item.workload.needs_address:
        amounts["addresses"] = 1
    return {f"allocation {item.allocation}": 1, **ports, **amounts}


class Ledger:
    """The sum of some attempts' claims on a node."""

    def __init__(self, capacity: Capacity, addresses: int, items: Iterable[Entry | Assignment]) -> None:
        self._limits = {**_amounts(capacity), "addresses": addresses}
        self._used: Counter[str] = Counter()
        for item in items:
            self.add(item)

    def add(self, item: Entry | Assignment) -> None:
        """Count an attempt."""
        self._used.update(_claim(item))

    def remove(self, item: Entry | Assignment) -> None:
        """Stop counting an attempt."""
        self._used.subtract(_claim(item))

    def shortages(self, item: Entry | Assignment) -> dict[str, str]:
        """Return a message for each resource of which too little is left for `item`."""
        found = {}
        for name, amount in _claim(item).items():
            if " " in name:
                if self._used[name]:
                    found[name] = f"{name} is in use"
            elif amount > (free := self._limits.get(name, 0) - self._used[name]):
                found[name] = f"it requests {amount} of {name}, and {max(0, free)} is free"
        return found


class ProvisionalWork:
    """Admit, journal and evict a node's provisional attempts.

    Args:
        reconciler: Starts and stops the attempts, and knows which are undecided.
        capacity: The node's physical capacity.
        data_dir: Stores the journal.
        submit: Executes the reconciler's actions.
        emit: Records a trace event.
        addresses: The node's addresses, which committed and provisional attempts share.
    """

    def __init__(
        self,
        reconciler: Reconciler,
        capacity: Capacity,
        data_dir: DataDir,
        submit: Callable[[Iterable[Action]], None],
        emit: Callable[..., Any],
        addresses: AddressPool | None = None,
    ) -> None:
        self._reconciler = reconciler
        self._addresses = addresses
        self._capacity = capacity
        self._data_dir = data_dir
        self._submit = submit
        self._emit = emit
        self._entries = {(entry.allocation, entry.epoch): entry for entry in _load(data_dir)}
        """Oldest first. An attempt that the quorum stops stays until it exits, because no scheduler counts it."""
        self._decided: dict[Key, None] = {}
        self._acknowledged: dict[Key, None] = {}
        """The entries whose exit their origin has journaled."""
        self._rejected: dict[Key, AllocationStatus] = {}
        self._replica = self._address = ""
        self._report: Callable[[AllocationStatus], None] | None = None
        """Queues a report in the provisional session, if one is open."""
        self._pending: dict[Key, Assignment] = {}
        """The session's assignments that await admission."""
        self._seen, self._partial = 0, False
        for key in self._entries:
            reconciler.hold(key)
        reconciler.must_wait = self._must_wait

    @property
    def origin_address(self) -> str:
        """The address of the replica that placed the youngest journaled attempt, or else of the last session."""
        return next((entry.address for entry in reversed(self._entries.values())), self._address)

    def undecided(self) -> tuple[tuple[str, int, str], ...]:
        """Return the attempts that await the merge, as (allocation, epoch, origin)."""
        return tuple((*key, entry.origin) for key, entry in self._entries.items() if key not in self._decided)

    # -- the provisional session ------------------------------------------------------------------

    def open(self, replica: str, address: str, report: Callable[[AllocationStatus], None]) -> None:
        """Begin a provisional session, and pass every known record to `report`."""
        self._replica, self._address, self._report = replica, address, report
        self._pending, self._seen, self._partial = {}, 0, False
        for status in self._reconciler.reports():
            self.offer(status)

    def close(self) -> None:
        """End the provisional session. Assignments that were not admitted are dropped."""
        self._report, self._pending = None, {}

    def offer(self, status: AllocationStatus) -> bool:
        """Pass a report to the provisional session. Return whether it must be kept from the quorum (rule 3)."""
        key = (status.allocation, status.epoch)
        undecided = self._reconciler.is_undecided(key)
        if not undecided or origin_replica(self._entries[key].origin) == self._replica:
            self._send(status)
        return undecided

    def acknowledge(self, reports: Iterable[AllocationStatus]) -> None:
        """Note that the fork has journaled `reports`."""
        for status in reports:
            key = (status.allocation, status.epoch)
            self._rejected.pop(key, None)
            if status.state == EXITED and key in self._entries:
                self._acknowledged[key] = None

    def apply_desired(self, desired: Desired) -> None:
        """Apply a fork's full set, delta or page. Raises BadFrame if it does not follow the previous one."""
        if desired.generation < self._reconciler.generation:
            raise BadFrame(f"{self._replica} has not been restored to generation {self._reconciler.generation}")
        if desired.since and desired.since != self._seen:
            raise BadFrame(f"{self._replica} sent a delta against index {desired.since}, which this agent has not seen")
        if self._report is None or desired.index < self._seen:
            return
        if not desired.since and not self._partial:
            self._pending = {}
        self._seen, self._partial = desired.index, desired.more
        reconciler = self._reconciler
        present = dict.fromkeys([*reconciler.live(), *((a.allocation, a.epoch) for a in reconciler.waiting())])
        for key in desired.gone:
            self._pending.pop(key, None)
        for order in desired.stops:
            key = (order.allocation, order.epoch)
            self._pending.pop(key, None)
            if key in present:
                if not reconciler.is_stopping(key):
                    self._emit("provisional", do="stop", allocation=key[0], epoch=key[1], replica=self._replica)
                reconciler.stop(key)
            else:
                self._send(reconciler.record(key) or reconciler.exit_report(key, ExitReason.STOPPED, NEVER_STARTED))
        for item in desired.assignments:
            self._assign(item, is_present=(item.allocation, item.epoch) in present)
        for key in desired.unsure:
            if (record := reconciler.record(key)) is not None and record.state != STARTING:
                self.offer(record)
        self._admit_pending()
        self._submit(reconciler.plan())

    def _assign(self, item: Assignment, *, is_present: bool) -> None:
        key, reconciler = (item.allocation, item.epoch), self._reconciler
        entry = self._entries.get(key)
        if entry is not None and item.origin not in ("", entry.origin):
            self._reject(item, f"{origin_replica(entry.origin)} has placed an attempt with the same epoch")
        elif is_present and item.origin and reconciler.is_undecided(key):
            reconciler.hold(key, item)
        elif is_present:
            if reconciler.assignment(key) is None:
                reconciler.describe(item)
        elif (record := reconciler.record(key) or self._rejected.get(key)) is not None:
            self._send(record)
        elif item.origin and is_provisional(item.epoch):
            self._pending[key] = item
        else:  # rule 1
            self._send(reconciler.exit_report(key, ExitReason.LOST, "it does not run on this node"))

    def _send(self, status: AllocationStatus) -> None:
        if self._report is not None:
            self._report(status)

    # -- admission (rule 2) -----------------------------------------------------------------------

    def advance(self) -> None:
        """Use the capacity that exited attempts have freed. Call this after reports."""
        if self._decided:
            self.note_decisions()
        if self._pending:
            self._admit_pending()
            self._submit(self._reconciler.plan())

    def _holders(self) -> dict[Key, Entry | Assignment | None]:
        """Return the live and the admitted attempts, with None for attempts whose requests are unknown."""
        reconciler = self._reconciler
        admitted = [key for key in self._entries if reconciler.is_undecided(key) and not reconciler.record(key)]
        return {key: self._entries.get(key) or reconciler.assignment(key) for key in (*reconciler.live(), *admitted)}

    def _ledger(self, holders: dict[Key, Entry | Assignment | None]) -> Ledger:
        addresses = self._addresses.size if self._addresses is not None else 0
        return Ledger(self._capacity, addresses or sys.maxsize, filter(None, holders.values()))

    def _admit_pending(self) -> None:
        if self._partial or not self._pending:
            return
        reconciler = self._reconciler
        holders = self._holders() | {(item.allocation, item.epoch): item for item in reconciler.waiting()}
        staying = {key: item for key, item in holders.items() if not reconciler.is_stopping(key)}
        now, later = (self._ledger(assignments) for assignments in (holders, staying))
        unknown = [f"the requests of {key[0]} are unknown" for key, item in staying.items() if item is None]
        is_complete = all(holders.values())
        admitted: dict[Key, Assignment] = {}
        for key, item in list(self._pending.items()):
            if why := next(iter(unknown or later.shortages(item).values()), ""):
                self._reject(item, why)
            elif not is_complete or now.shortages(item):
                continue  # until a stopping attempt has exited
            elif not self._make_room():
                self._reject(item, f"the node already has {UNDECIDED_MAX} provisional attempts")
            else:
                admitted[key] = self._pending.pop(key)
                self._entries[key] = Entry(
                    *key, item.origin, self._address, item.requests, item.ports, item.workload.needs_address
                )
                now.add(item)
                later.add(item)
        failure = self._save() if admitted else ""
        for key, item in admitted.items():
            if failure:
                del self._entries[key]
                self._reject(item, f"the agent's journal cannot be written: {failure}")
            else:
                self._trace("admit", item)
                reconciler.hold(key, item)

    def _make_room(self) -> bool:
        """Return whether the journal can take an entry, dropping the oldest acknowledged exit if necessary."""
        if len(self._entries) >= UNDECIDED_MAX:
            key = next((key for key in self._entries if key in self._acknowledged and key not in self._decided), None)
            if key is None:
                return False
            del self._entries[key], self._acknowledged[key]
            self._submit([self._reconciler.drop(key)])
        return True

    def _reject(self, item: Assignment, why: str) -> None:
        key = (item.allocation, item.epoch)
        self._pending.pop(key, None)
        self._trace("reject", item, why)
        detail = f"the node did not admit it: {why}"
        self._rejected[key] = self._reconciler.exit_report(key, ExitReason.EVICTED, detail)
        self._send(self._rejected[key])
        if len(self._rejected) > UNDECIDED_MAX:
            del self._rejected[next(iter(self._rejected))]

    def _save(self) -> str:
        """Write the journal. Return why that failed, or ""."""
        try:
            self._data_dir.write_journal(msgspec.json.encode(list(self._entries.values())))
        except OSError as error:
            log.error("cannot write the journal of provisional attempts", why=str(error))
            return str(error.strerror or error)
        return ""

    # -- back with the quorum (rules 3 and 5) -----------------------------------------------------

    def note_decisions(self) -> None:
        """Update the journal after a committed set was applied. If that fails, a restart repeats the decisions."""
        reconciler, before = self._reconciler, len(self._entries)
        decided = [key for key in self._entries if not reconciler.is_undecided(key)]
        live = dict.fromkeys(reconciler.live() if decided else ())
        for key in decided:
            if key not in self._decided:
                self._decided[key] = None
                self._trace("decided", self._entries[key], "adopted" if reconciler.is_assigned(key) else "stopped")
            if reconciler.is_assigned(key) or key not in live:
                del self._entries[key], self._decided[key]
                self._acknowledged.pop(key, None)
        if len(self._entries) < before:
            self._save()

    def _must_wait(self, item: Assignment) -> bool:
        if not self._entries:
            return False
        holders = self._holders()
        blockers = [entry for key, entry in self._entries.items() if key in holders and not self._is_adopted(entry)]
        if blockers and not all(holders.values()):
            return True  # a restarted agent does not know the requests of attempts that are stopping or unlisted
        shortages = self._ledger(holders).shortages(item)
        return any(name in shortages for entry in blockers for name in _claim(entry))

    def _is_adopted(self, entry: Entry) -> bool:
        return self._reconciler.is_assigned((entry.allocation, entry.epoch))

    def evict(self, quorum_s: float) -> None:
        """Stop the undecided attempts that committed ones wait for, once the quorum has been back for long enough."""
        if quorum_s < MERGE_WAIT_S or not self._entries:
            return
        reconciler = self._reconciler
        staying = {key: item for key, item in self._holders().items() if not reconciler.is_stopping(key)}
        ledger = self._ledger(staying)
        for item in reconciler.waiting():
            if not reconciler.is_assigned((item.allocation, item.epoch)):
                continue
            for key, entry in reversed(self._entries.items()):
                held = [name for name in ledger.shortages(item) if name in _claim(entry)] if key in staying else []
                if held:
                    self._trace("evict", entry, f"{item.allocation} needs its {held[0]}")
                    del staying[key]
                    ledger.remove(entry)
                    reconciler.stop(key)
            ledger.add(item)
        self._submit(reconciler.plan())

    def _trace(self, action: str, item: Entry | Assignment, why: str = "") -> None:
        facts = {"allocation": item.allocation, "epoch": item.epoch, "origin": item.origin, "why": why}
        capacity = capacity_fields(self._capacity)  # it may have changed since the node last reached a quorum
        self._emit("provisional", do=action, requests=_amounts(item.requests), capacity=capacity, **facts)
        log.info("provisional attempt", action=action, **facts)


def _load(data_dir: DataDir) -> list[Entry]:
    """Read the journal. The attempts of damaged entries become unknown ones, which the quorum adopts or stops."""
    try:
        data = data_dir.read_journal() or b"[]"
    except OSError as error:
        log.error("ignoring the unreadable journal of provisional attempts", why=str(error))
        return []
    try:
        entries = msgspec.json.decode(data, type=list[Entry])
    except DECODE_ERRORS as error:
        entries = _intact_entries(data)
        log.error("the journal of provisional attempts is damaged", why=str(error), intact=len(entries))
    return entries[:UNDECIDED_MAX]


def _intact_entries(data: bytes) -> list[Entry]:
    """Decode each entry of a damaged journal on its own. They do not depend on each other."""
    start = '{"allocation":'  # inside a JSON string, the quotes would be escaped
    entries = []
    for rest in data.decode(errors="replace").split(start)[1:]:
        with contextlib.suppress(ValueError, *DECODE_ERRORS):
            fields, length = json.JSONDecoder().raw_decode(start + rest)
            if "\N{REPLACEMENT CHARACTER}" not in rest[: length - len(start)]:
                entries.append(msgspec.convert(fields, Entry))
    return entries


class Node(SessionHandler, Protocol):
    """What a provisional session needs from the agent."""

    registration: Registration

    def usage_heartbeat(self) -> Heartbeat:
        """Build a heartbeat with the resource usage and progress."""

    def on_provisional_catalog(self, update: CatalogPage) -> None:
        """Take a page of a fork's catalog."""


class ProvisionalSession:
    """Keep a session with a fork open while `dialer` has none with a quorum. Implements `SessionHandler`."""

    def __init__(
        self, node: Node, work: ProvisionalWork, dialer: Dialer, settings: AgentSettings, tracer: Trace, host: Host
    ) -> None:
        self.wakeup = asyncio.Event()
        self.session: Session | None = None
        self.now_ns, self.hello, self.logs, self.exec = node.now_ns, node.hello, node.logs, node.exec
        self.on_accepted, self.next_heartbeat = node.registration.bind_cluster, node.usage_heartbeat
        self.on_catalog, self.offer = node.on_provisional_catalog, work.offer
        self.conditions, self.probe = node.conditions, node.probe
        self._work = work
        self._dialer = dialer
        self._settings = settings
        self._tracer = tracer
        self._host = host
        self._reporter = Reporter()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._dialer.offline.wait()
            await run_in_task(self._until_quorum())

    async def _until_quorum(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            connecting = tasks.create_task(self._stay_connected())
            await self._dialer.online.wait()
            connecting.cancel()

    async def _stay_connected(self) -> None:
        spread_s = self._dialer.spread_s  # in a large cluster, an ordinary failover takes this long
        await asyncio.sleep(SEARCH_DELAY_S + spread_s + jitter_s(self._host.rng, spread_s))
        async with self._host.network.client(connections_max=CONNECTIONS_MAX, reuse=False) as client:
            while True:
                await run_in_task(self._serve(client))
                await asyncio.sleep(SEARCH_DELAY_S)

    async def _serve(self, client: Client) -> None:
        address, session = await self._search(client)
        settings = self._settings
        self.session, self._reporter = session, Reporter()
        self._work.open(session.replica, address, self._report)
        log.warning("no quorum; accepting provisional work", replica=session.replica)
        try:
            await session.run(
                heartbeat_s=settings.heartbeat_s, confirm_timeout_s=settings.confirm_timeout_s, rng=self._host.rng
            )
        except SessionLost as error:
            log.info("provisional session ended", why=error.message)
            if error.details.get("goodbye"):
                self._dialer.hurry(address)
        finally:
            self.session = None
            self._work.close()
            await session.goodbye("closed by the agent")

    async def _search(self, client: Client) -> tuple[str, Session]:
        """Dial all replicas at once, because some may not answer, until one of them has a fork."""
        turn = asyncio.Lock()
        found: list[tuple[str, Session]] = []

        async def keep_dialing(address: str, delay_s: float) -> None:
            for failures in itertools.count():
                await asyncio.sleep(delay_s)
                try:
                    session = await dial(
                        client, address, self._settings.token, self, self._tracer, path=PROVISIONAL_PATH, turn=turn
                    )
                except (SessionLost, SessionRejected):
                    longest_s = min(SEARCH_INTERVAL_S_MAX, 1 + failures / 4) + self._dialer.spread_s
                    delay_s = longest_s * (0.5 + self._host.rng.below(1001) / 2000)
                    continue
                found.append((address, session))
                for task in dials:
                    if task is not asyncio.current_task():
                        task.cancel()
                return

        addresses = sorted(self._dialer.addresses, key=lambda address: (address != self._work.origin_address, address))
        async with asyncio.TaskGroup() as tasks:
            dials = [tasks.create_task(keep_dialing(address, at * STAGGER_S)) for at, address in enumerate(addresses)]
        return found[0]

    def _report(self, status: AllocationStatus) -> None:
        self._reporter.add(status)
        self.wakeup.set()

    # The SessionHandler methods that differ from the agent's.

    def on_heartbeat_confirmed(self, message: HeartbeatConfirmed, sent_ns: int) -> None:
        """Do nothing: a fork cannot grant a lease."""

    def on_desired(self, desired: Desired) -> None:
        """Apply the fork's desired set. Raises BadFrame."""
        if not self._dialer.connected:
            self._work.apply_desired(desired)

    def next_subscription(self) -> None:
        """Subscribe to nothing, because a fork sends every change at once."""

    def next_status(self, now_s: float) -> Status | None:
        """Return the status message to send now, if any."""
        return self._reporter.next(now_s, known_index=0, unknown=())

    def status_due_in(self, now_s: float) -> float | None:
        """Return the seconds until the in-flight status message must be resent."""
        return self._reporter.due_in(now_s)

    def on_status_committed(self, number: int, index: int) -> None:
        """Handle the fork's acknowledgement of status message `number`."""
        self._work.acknowledge(self._reporter.committed(number))
        self.wakeup.set()

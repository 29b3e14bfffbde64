"""Run a fork while this replica has no quorum, and merge it when the quorum returns."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Final

from msgspec import Struct

from cluster.constant_functions import always_zero
from cluster.errors import NoQuorum, OutcomeUnknown, SkerryError
from cluster.runtime.clock import Wakeup
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.telemetry.log import Logger
from raft import messages
from raft.errors import Overloaded
from scheduler.errors import BadCommand, JobError, SnapshotTooNew
from scheduler.leases.renewals import GRANTED, Grant, Renewal, RenewalResult
from scheduler.model import commands
from scheduler.model.agent_protocol import Desired
from scheduler.model.commands import Command, Loss, NodesLost, Plan, QuarantineJob
from scheduler.model.provisional import origin_replica
from scheduler.planner.planner import Planner
from scheduler.protocols import Trace
from scheduler.provisional.fork import Entry, Fork, drop_outdated, index_time_ms, next_index, start_fork
from scheduler.provisional.journal import COPY_NAME, Checkpoint, Journal
from scheduler.provisional.replay import replay, replay_without_checkpoint
from scheduler.replication.proposals import Applied, Proposer
from scheduler.state import ClusterState
from scheduler.state.apply.clock_steps import plausible_hlc
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.results import Result

QUORUM_TIMEOUT_S: Final = 2.0
"""The quorum counts as lost when a read barrier takes longer than this. An election normally takes much less."""
PROBE_INTERVAL_S: Final = 1.0
RETRY_S: Final = 0.1
SCHEDULE_INTERVAL_S: Final = 0.25
"""How often backoffs, rollouts and absent nodes are checked when nothing else happens."""
REGISTRATION_WAIT_S: Final = 3.0
"""How long the merge waits for the nodes with provisional work to register with the quorum."""
PROPOSE_S: Final = 5.0
QUEUE_MAX: Final = 1_024
LOST_AFTER_LEASES: Final = 2
"""An agent needs up to a lease to give up on the quorum, and some time to find this replica."""

_EDITS: Final = (commands.SubmitJob, commands.ScaleJob, commands.StopJob)
_ALLOWED: Final = (
    *_EDITS,
    commands.RegisterNode,
    commands.ReportStatuses,
    commands.NodesLost,
    commands.Plan,
    commands.RollOut,
    commands.QuarantineJob,
    commands.PinRevision,
)
"""A fork ignores the other commands that sessions propose, such as stop records for workloads that it does not know."""


class Membership(Struct, frozen=True):
    """This replica's place in the cluster. `cluster_id` is "" before bootstrap."""

    cluster_id: str
    origin: str
    position: int
    is_being_removed: bool


class ProvisionalService:
    """Available mode on one replica. It is the `Proposer` and `NodeRenewer` of the sessions and handlers of the fork.

    Args:
        committed: The replicated state.
        proposer: Commits commands and takes read barriers.
        journal: Stores the fork.
        membership: Returns this replica's place in the cluster.
        unapplied: Returns the entries that were in the log at startup and have not been applied since.
        is_usable: Returns False while the replicated state has diverged, or has committed entries left to apply.
        connected: Returns the nodes that have a provisional session.
        stalled_s: Returns for how long this replica has stalled in total.
        lease_s: The configured duration of node leases. A large cluster may have committed a longer one.

    Attributes:
        state: The fork's state. It is empty while there is no fork.
        is_active: Whether the fork accepts commands, which is while the quorum is known to be lost.
        on_applied: Listeners, called with the fork's index after it has changed.
        on_switched: Listeners, awaited after `is_active` has changed.
    """

    def __init__(
        self,
        *,
        committed: ClusterState,
        proposer: Proposer,
        journal: Journal,
        membership: Callable[[], Membership],
        unapplied: Callable[[], Sequence[messages.Entry]],
        is_usable: Callable[[], bool],
        connected: Callable[[], list[str]],
        lease_s: float,
        trace: Trace,
        log: Logger,
        wall_ms: Callable[[], int],
        stalled_s: Callable[[], float] = always_zero,
    ) -> None:
        self.state = committed.empty()
        self.fork: Fork | None = None
        self.is_active = False
        self.on_applied: list[Callable[[int], None]] = []
        self.on_switched: list[Callable[[], Awaitable[None]]] = []
        self._committed = committed
        self._proposer = proposer
        self._journal = journal
        self._membership = membership
        self._unapplied = unapplied
        self._is_usable = is_usable
        self._connected = connected
        self._lease_s = lease_s
        self._trace = trace
        self._log = log
        self._wall_ms = wall_ms
        self._stalled_s = stalled_s
        self._is_idle = False
        self._last_index = 0
        self._disk_error = ""
        self._queue: list[tuple[Command, str, asyncio.Future[Applied]]] = []
        self._waiting: list[asyncio.Future[None]] = []
        """Requests that wait until the fork is active, or until the quorum is confirmed and the fork is gone."""
        self._needed, self._queued, self._changed = Wakeup(), Wakeup(), Wakeup()
        self._damage = ""
        self._salvaged: list[Entry] = []
        """The commands after a damaged checkpoint, until there is a new fork to apply them to."""
        self._has_orphans = False
        """Whether agents may run provisional work that this replica has no record of."""
        try:
            if journal.exists:
                self._load()
        except SnapshotTooNew:  # it is not damaged, and the version that wrote it can still merge it
            raise
        except Exception as error:  # the replica must still vote, even if the file cannot be read
            self._discard_journal(error)

    def _discard_journal(self, error: Exception) -> None:
        self.fork, self.state.store, self._has_orphans = None, self.state.empty_store(), True
        self._damage = f"the provisional journal is damaged, and its work is lost ({error})"
        with contextlib.suppress(OSError):
            self._damage += f"; see {self._journal.set_aside()}"
            self._journal.rewrite(Checkpoint(self._last_index, has_orphans=True))
        self._log.error(self._damage, hint="submit the work again; restart the replica to clear this alert")

    def _load(self) -> None:
        contents = self._journal.load()
        checkpoint = contents.checkpoint
        if checkpoint is None:
            self._salvaged = [entry for entry in contents.entries if entry is not None]
            self._report_damage(f"its checkpoint is lost, and {len(self._salvaged)} later commands are intact")
            return
        self._last_index, self._has_orphans = checkpoint.index, checkpoint.has_orphans
        if checkpoint.ledger is not None:
            self.state.restore(checkpoint.index, checkpoint.term, [checkpoint.snapshot])
            self.fork, left_out = replay(self.state, checkpoint.ledger, contents.entries)
            if left_out:
                self._report_damage(f"at least {left_out} of its records cannot be used, and the rest is kept")

    def _report_damage(self, loss: str) -> None:
        self._has_orphans = True
        self._damage = f"the provisional journal is damaged: {loss}"
        with contextlib.suppress(OSError):
            self._journal.keep_copy()
            self._damage += f"; see {COPY_NAME} in the data directory"
        hint = "check the available jobs, and repeat missing edits; a restart after the merge clears this alert"
        self._log.error(self._damage, hint=hint)

    @property
    def alert(self) -> str:
        """A line for `skerry status` while there is a fork, or while none can be written."""
        if self._disk_error:
            return f"the provisional journal cannot be written: {self._disk_error}"
        if self.fork is None:
            return self._damage
        doing = "has no quorum and schedules available jobs provisionally" if self.is_active else "is merging"
        replica = origin_replica(self.fork.ledger.origin)
        nodes = f"; nodes with a provisional session: {len(self._connected())}" if self.is_active else ""
        damage = self._damage and f"; {self._damage}"
        return f"replica {replica} {doing}; provisional edits: {self.fork.edit_count}{nodes}{damage}"

    def applied(self, index: int) -> None:
        """Start to watch the quorum once the replicated state has an available job."""
        if self._committed.store.jobs.available and self._is_idle:
            self._needed.set()

    async def settle(self, *, timeout_s: float) -> None:
        """Wait until the fork is active, or else until the quorum is confirmed and any fork is merged.

        Raises:
            NoQuorum: Neither happened in time.
            Overloaded: Too many requests are waiting.
        """
        if self.is_active:
            return
        self._waiting = [waiter for waiter in self._waiting if not waiter.done()]
        if len(self._waiting) >= QUEUE_MAX:
            raise Overloaded("too many requests are waiting for a quorum", hint="retry later")
        self._waiting.append(settled := asyncio.get_running_loop().create_future())
        self._needed.set()
        try:
            async with asyncio.timeout(timeout_s):
                await settled
        except TimeoutError:
            why = self.alert or "this replica has neither confirmed a quorum nor given up on it"
            raise NoQuorum(why, hint="retry shortly") from None

    # --- the main loop --------------------------------------------------------------------------

    async def run(self) -> None:
        """Follow the quorum until cancelled. Without available jobs, this only waits."""
        while True:
            if self.fork is None and not self._waiting and not self._has_orphans:
                self._is_idle = not self._committed.store.jobs.available
                await self._needed.wait(inf if self._is_idle else PROBE_INTERVAL_S)
                self._is_idle = False
            try:
                if not await self._has_quorum():
                    await self._run_fork()
                if self._salvaged:
                    self.fork = await self._create_fork()
                if self.fork is not None:
                    await self._merge(self.fork)
                if self._has_orphans:
                    await self._release_orphans()
                self._release_waiting()
            except SkerryError as error:
                self._log.info("cannot fork or merge yet", code=error.code, why=error.message)
                self._waiting = [waiter for waiter in self._waiting if not waiter.done()]
                await asyncio.sleep(PROBE_INTERVAL_S)

    def _release_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if not waiter.done():
                waiter.set_result(None)

    async def _has_quorum(self) -> bool:
        stalled_before_s = self._stalled_s()
        if await self._confirms_read(QUORUM_TIMEOUT_S):
            return True
        # The peers get back, once, the time in which this replica could not hear them. A fork ends all its sessions.
        return await self._confirms_read(min(self._stalled_s() - stalled_before_s, QUORUM_TIMEOUT_S))

    async def _confirms_read(self, within_s: float) -> bool:
        deadline_s = asyncio.get_running_loop().time() + within_s
        while (left_s := deadline_s - asyncio.get_running_loop().time()) > 0:
            try:
                await self._proposer.barrier(timeout_s=left_s)
            except Overloaded:
                return True
            except SkerryError:
                await asyncio.sleep(RETRY_S)
            else:
                return True
        return False

    async def _run_fork(self) -> None:
        """Serve the fork until the quorum returns."""
        if not self._is_usable():  # also for a fork from the journal: reads may fail only because the replica is behind
            raise NoQuorum("this replica is catching up, or its state has diverged")
        fork = self.fork = self.fork or await self._create_fork()
        self._log.warning("no quorum: scheduling available jobs provisionally", base=fork.ledger.base)
        self._emit(fork, "fork", edits=fork.edit_count)
        self.is_active = True
        self._notify()
        self._release_waiting()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._write(fork))
            scheduling = group.create_task(self._schedule(fork))
            await self._switched()
            while not await self._has_quorum():
                pass
            self.is_active = False
            scheduling.cancel()
            self._queued.set()
        await self._switched()

    async def _switched(self) -> None:
        for listener in self.on_switched:
            await listener()

    async def _create_fork(self) -> Fork:
        member = self._membership()
        if not member.cluster_id:
            raise NoQuorum("this replica has no state from which it could schedule alone")
        frozen, unapplied = self._committed.freeze(), self._unapplied()

        def copy() -> None:
            self.state.thaw(frozen)
            drop_outdated(self.state, unapplied)

        try:
            await asyncio.to_thread(copy)
        except SkerryError:
            raise
        except Exception as error:  # the committed state is untouched, and the replica must still vote
            self._log.error("cannot copy the state for a fork", error=repr(error), exc_info=error)
            raise NoQuorum("this replica could not copy its state to schedule alone") from None
        salvaged, self._salvaged = self._salvaged, []
        fork = start_fork(
            self.state,
            member.origin,
            member.cluster_id,
            previous=self._last_index,
            position=member.position,
            now_ms=index_time_ms(salvaged[0].index) - 1 if salvaged else self._wall_ms(),
        )
        return replay_without_checkpoint(fork, salvaged) if salvaged else fork

    async def _merge(self, fork: Fork) -> None:
        """Commit the fork's changes and delete it. Raises SkerryError, after which it can be repeated."""
        if not self._membership().cluster_id:
            raise NoQuorum("this replica has lost its log, and has not rejoined yet")
        if fork.ledger.cluster_id != self._membership().cluster_id:
            self._log.error("dropping provisional work of another cluster", jobs=list(fork.ledger.changed))
        else:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REGISTRATION_WAIT_S):
                    while fork.awaited_nodes(self._committed.store):  # noqa: ASYNC110
                        await asyncio.sleep(RETRY_S / 2)
            is_member = fork.ledger.origin == self._membership().origin
            for command in fork.merge_commands(self._wall_ms(), is_member=is_member):
                (await self._proposer.propose(command, timeout_s=PROPOSE_S)).checked_result()
            await self._proposer.barrier(timeout_s=PROPOSE_S)  # so that the next fork starts after the merge
        self._last_index = self.state.index
        await self._clear_journal()
        self._log.info("merged provisional work", jobs=len(fork.ledger.changed), edits=fork.edit_count)
        self._emit(fork, "merged", edits=fork.edit_count, upto=self._last_index)
        self.fork, self.state.store, self._disk_error = None, self.state.empty_store(), ""

    async def _release_orphans(self) -> None:
        """Commit an empty merge, so that the work of a lost journal is stopped."""
        origin, now_ms = self._membership().origin, self._wall_ms()
        self._last_index = next_index(origin, self._last_index, now_ms)
        command = commands.MergeProvisional(origin, 0, self._last_index, (), True, now_ms)
        await self._proposer.propose(command, timeout_s=PROPOSE_S)
        self._has_orphans = False
        await self._clear_journal()
        self._disk_error = ""

    async def _clear_journal(self) -> None:
        checkpoint = Checkpoint(self._last_index, has_orphans=self._has_orphans)
        if self._journal.exists:
            with contextlib.suppress(OutcomeUnknown):  # a restart would only repeat the merge
                await self._on_disk(lambda: self._journal.rewrite(checkpoint))

    def _emit(self, fork: Fork, do: str, **fields: int) -> None:
        kind, event = fork.event(do, **fields)
        self._trace.emit(kind, **event)

    def _notify(self) -> None:
        self._changed.set()
        for listener in self.on_applied:
            listener(self.state.index)

    # --- commands -------------------------------------------------------------------------------

    async def propose(self, command: Command, *, timeout_s: float, token: str = "") -> Applied:
        """Journal a command and apply it to the fork. `token` is the ID of the caller's token.

        Raises:
            NoQuorum: The fork is not active, or the command is an edit and this replica is being removed.
            Overloaded: Too many commands are queued.
            OutcomeUnknown: The disk failed or was too slow.
        """
        index = await self.barrier(timeout_s=timeout_s)
        if not isinstance(command, _ALLOWED):
            return Applied(index, self.state.term, Result(index=index))
        # The removal can arrive while the fork is active, in a one-way partition. The edit could never be merged.
        if isinstance(command, _EDITS) and self._membership().is_being_removed:
            raise NoQuorum("this replica has no quorum, and is being removed", hint="use another replica")
        if len(self._queue) >= QUEUE_MAX:
            raise Overloaded("too many provisional commands are waiting for the disk", hint="retry later")
        try:
            commands.decode(commands.encode(command))  # it must be readable after a restart
        except DECODE_ERRORS as error:
            raise BadCommand.because(error) from None
        applied: asyncio.Future[Applied] = asyncio.get_running_loop().create_future()
        self._queue.append((command, token, applied))
        self._queued.set()
        try:
            async with asyncio.timeout(timeout_s):
                return await applied
        except TimeoutError:
            raise OutcomeUnknown("the provisional journal was not written in time", hint="retry") from None

    async def barrier(self, *, timeout_s: float) -> int:
        """Return the fork's index, up to which everything is durable. Raises NoQuorum if the fork is not active."""
        if not self.is_active:
            raise _merging_error()
        return self.state.index

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        """Return at once, because `propose` applies a command before it returns."""

    def start_renewal(self, renewal: Renewal, done: Callable[[RenewalResult], None]) -> None:
        """Confirm a heartbeat without granting a lease."""
        entry = self.state.registration(renewal.node)
        is_current = entry is not None and not entry.lost_index and entry.incarnation == renewal.incarnation
        grant = Grant(GRANTED if is_current else "node-lost", 0, 0)
        done((self.state.index, grant) if self.is_active else _merging_error())

    def for_agent(self, desired: Desired) -> Desired:
        """See `Fork.for_agent`."""
        assert self.fork is not None, "desired state is sent right after a barrier"
        return self.fork.for_agent(desired)

    async def _write(self, fork: Fork) -> None:
        """Journal and apply the queued commands in batches. Returns once the fork is inactive and none is left."""
        is_new = True
        while self.is_active or self._queue:
            if not self._queue:
                await self._queued.wait()
                continue
            batch, self._queue = self._queue, []
            entries, index = list[Entry](), self.state.index
            for command, token, _ in batch:
                index = next_index(fork.ledger.origin, index, self._wall_ms())
                hlc = plausible_hlc(self._trace.stamp_send()[2], self._wall_ms())  # the tracer's never goes back
                entries.append(Entry(index, hlc, token, command))
            try:
                await self._persist(fork, entries, rewrite=is_new or self._journal.needs_checkpoint)
            except OutcomeUnknown as error:
                for _, _, applied in batch:
                    if not applied.done():
                        applied.set_exception(error)
                continue
            is_new = False
            for entry, (_, _, applied) in zip(entries, batch, strict=True):
                result, events = fork.apply(entry)
                for kind, fields in events:
                    self._trace.emit(kind, **fields)
                if not applied.done():
                    applied.set_result(Applied(entry.index, self.state.term, result))
            self._notify()

    async def _persist(self, fork: Fork, entries: list[Entry], *, rewrite: bool) -> None:
        frozen = self.state.freeze() if rewrite else None

        def write() -> None:
            if frozen is not None:
                snapshot = b"".join(frozen.chunks())
                self._journal.rewrite(Checkpoint(frozen.index, frozen.term, fork.ledger, snapshot, self._has_orphans))
            self._journal.append(entries)

        await self._on_disk(write)

    async def _on_disk(self, work: Callable[[], None]) -> None:
        try:
            await asyncio.to_thread(work)
        except OSError as error:
            self._disk_error = error.strerror or repr(error)
            self._log.error("cannot write the provisional journal", why=self._disk_error)
            raise OutcomeUnknown(self.alert, hint="check the disk of the replica's data directory") from None
        self._disk_error = ""

    # --- scheduling -----------------------------------------------------------------------------

    async def _schedule(self, fork: Fork) -> None:
        """Place and roll out available jobs on the connected nodes, and give up on nodes that do not connect."""
        planner, loop = Planner(self.state), asyncio.get_running_loop()
        started_s, seen_s = loop.time(), dict[str, float]()
        while True:
            await self._changed.wait(SCHEDULE_INTERVAL_S)
            connected = dict.fromkeys(self._connected(), loop.time())
            seen_s |= connected
            if not connected:
                continue
            jobs, nodes = self.state.store.jobs, self.state.store.nodes
            slots = sorted({slot: None for number in jobs.available for slot in jobs.by_number[number].per_node})
            lost_s = LOST_AFTER_LEASES * max(self._lease_s, nodes.lease_bound_ms / 1000)
            silent: list[Loss] = []
            for entry in (nodes.entries[slot] for slot in slots):
                silent_s = loop.time() - seen_s.get(entry.node, started_s)
                if not entry.lost_index and silent_s > lost_s:
                    silent.append(Loss(entry.node, entry.incarnation, entry.registered_index, round(1000 * silent_s)))
            losses = tuple(silent)
            absent = [node for node in nodes.slot_of if node not in connected]
            try:
                if (command := self._next_command(fork, planner, losses, absent)) is not None:
                    applied = await self.propose(command, timeout_s=PROPOSE_S)
                    if isinstance(command, Plan) and not applied.result.placed:
                        await asyncio.sleep(SCHEDULE_INTERVAL_S)
            except JobError as error:
                planner = Planner(self.state)
                await self.quarantine(error)
            except SkerryError:
                await asyncio.sleep(PROBE_INTERVAL_S)

    async def quarantine(self, error: JobError) -> None:
        """Stop scheduling, in the fork, a job that caused an internal error."""
        self._log.error("quarantining a job in the fork", job=error.job, why=error.reason)
        with contextlib.suppress(SkerryError):
            command = QuarantineJob(error.job, error.version, error.reason, self._wall_ms())
            await self.propose(command, timeout_s=PROPOSE_S)

    def _next_command(
        self, fork: Fork, planner: Planner, losses: tuple[Loss, ...], absent: list[str]
    ) -> Command | None:
        store, now_ms, replica = self.state.store, self._wall_ms(), origin_replica(fork.ledger.origin)
        if losses:
            return NodesLost(losses, replica, now_ms)
        planned = planner.plan(now_ms, absent=absent, is_local=fork.is_available)
        if planned.placements:
            return Plan(planned.placements, replica, "provisional", now_ms, planned.ring_epoch)
        rolling = [number for number in store.jobs.rolling if number in store.jobs.available]
        # A fork grants no leases, so a session is all that shows that a node is still heard from.
        return rollout_due(store, now_ms, rolling, lambda node: None if node in absent else 0)[0]


def _merging_error() -> NoQuorum:
    return NoQuorum("this replica has found a quorum again, and is merging", hint="retry shortly")

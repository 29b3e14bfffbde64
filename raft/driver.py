"""Run a Raft node on asyncio. `Driver` is the public entry point for proposals, reads and membership changes.

The driver adds timers, futures and background threads to `RawNode`. Events are processed while a write is in flight,
and new entries are batched into the next write. A failed write, or an exception from the core or the state machine, is
raised from `run` and never retried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raft.alarm import Alarm
from raft.calls import Outcome, Waiter, no_snapshot, not_running, unconfirmed, unknown
from raft.changes import Change
from raft.core import Core, CoreConfig
from raft.counters import Counters
from raft.effects import RoleChanged
from raft.errors import SkerryError, StoreError
from raft.events import Proposal
from raft.lanes import Job, Lane, LaneName
from raft.messages import Message, Snapshot
from raft.progress import Pace
from raft.protocols import Clock, Dice, File, Observer, StateMachine, Threads, Transport
from raft.status import DriverStatus, Standing, status_of
from raft.store.log_store import LogStore
from raft.threads import SystemThreads
from raft.turns import Turns
from raft.writer import Filler, Writer, Written

_REFILL_S = 1.0
_REPORT_S = 5.0
_STOP_S = 10.0
_LATE_S = 0.001
"""Added to timer delays. uvloop rounds to milliseconds, and a timer that fires early would be rearmed in a loop."""
HAND_OVER_S_MAX = 120.0
"""A call deadline longer than any election timeout. The core times a transfer out before this."""


class Driver:
    """A running Raft replica.

    Args:
        config: Settings for the core.
        store: This replica's open log store.
        transport: Sends messages to peers.
        clock, rng, observer: See `raft.protocols`.
        machine: The state machine that committed entries are applied to.
        threads: Runs blocking disk work. Defaults to operating system threads.
        admit: Validates or transforms each proposal before it is queued, and may raise SkerryError.
    """

    def __init__(
        self,
        *,
        config: CoreConfig,
        store: LogStore,
        transport: Transport,
        clock: Clock,
        dice: Dice,
        machine: StateMachine,
        observer: Observer,
        threads: Threads | None = None,
        admitted: Callable[[bytes], bytes] = bytes,
    ) -> None:
        self._turns = Turns(
            config=config,
            store=store,
            transport=transport,
            clock=clock,
            dice=dice,
            machine=machine,
            observer=observer,
        )
        self._admitted = admitted
        self._store = store
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._over: asyncio.Future[None] | None = None
        self._turn_due = False
        self._tick = Alarm(clock, self._call_later, lambda: self._guard(self._turns.tick))
        self._expiry = Alarm(clock, self._call_later, self._on_expiry)
        threads = threads or SystemThreads()
        self._threads_ended = asyncio.Semaphore(0)
        self._closed = asyncio.Event()
        self._writer = Writer(store, clock, threads, self._from_writer, self._from_thread_end)
        self._filler = Filler(store, threads, self._from_filler, self._from_thread_end)
        self._lanes = {name: Lane(name, clock, threads, self._from_lane, self._from_thread_end) for name in LaneName}

    # -- public interface --

    @property
    def core(self) -> Core:
        """The core. Do not step or modify it."""
        return self._turns.core

    @property
    def counters(self) -> Counters:
        """Counters for metrics."""
        return self._turns.counters

    @property
    def on_role(self) -> list[Callable[[RoleChanged], None]]:
        """Callbacks run on the event loop after each `RoleChanged`. Append to subscribe."""
        return self._turns.on_role

    @property
    def on_members(self) -> list[Callable[[], None]]:
        """Callbacks run on the event loop when a new configuration takes effect. Append to subscribe."""
        return self._turns.on_members

    @property
    def on_standing(self) -> list[Callable[[], None]]:
        """Callbacks run on the event loop when `consistency` changes. Append to subscribe."""
        return self._turns.digester.on_standing

    @property
    def standing(self) -> Standing:
        """The result of comparing this replica's state digest with the others'."""
        return self._turns.digester.standing

    @property
    def leader(self) -> str | None:
        """The leader as far as this replica knows."""
        return self._turns.core.leader

    @property
    def applied_index(self) -> int:
        """Index of the last entry the state machine has applied."""
        return self._turns.applier.index

    @property
    def in_step(self) -> list[str]:
        """On a leader, the sorted ids of the followers in the REPLICATE state."""
        return [peer for peer, its in sorted(self._turns.core.progress.items()) if its.pace is Pace.REPLICATE]

    def status(self) -> DriverStatus:
        """Return this replica's status, including follower progress if it is the leader."""
        return status_of(self._turns.core, self._turns.applier.index, disk_full=self._store.full)

    def receive(self, sender: str, message: Message, store: str) -> None:
        """Queue a peer's message, or drop it if the inbox is full. `store` comes from the peer's handshake."""
        self._turns.take_message(sender, store, message)
        self._wake()

    def peer_gone(self, peer: str) -> None:
        """Report that `peer` appears to have exited: its connection closed and reconnecting is refused."""
        self._guard(self._turns.peer_gone, peer)

    async def propose(self, data: bytes, *, timeout_s: float) -> Outcome:
        """Commit and apply a command. Proposals made in the same loop iteration are batched.

        Raises:
            NotLeader, Overloaded, LogFull, DiskFull, ProposalDropped: The command was not applied.
            OutcomeUnknown: The command may still be applied.
        """
        data = self._admitted(data)
        self._turns.check_proposal(data)
        waiter = self._future()
        self._turns.take_proposal(Proposal(self._call(waiter, timeout_s, unknown), data))
        self._wake()
        outcome: Outcome = await waiter
        return outcome

    async def read_index(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        """Confirm leadership with a new quorum round, and return the read index once it is applied.

        Args:
            wait_s: How long the round may be delayed to share it with other reads or the next heartbeat.

        Raises:
            NotLeader, NoQuorum: This replica cannot serve the read now.
        """
        waiter = self._future()
        self._submit_read(waiter, timeout_s=timeout_s, wait_s=wait_s)
        index: int = await waiter
        return index

    async def read_point(self, *, timeout_s: float) -> int:
        """Return a linearizable read index once it is applied. Works on any replica and uses leases if enabled.

        Raises:
            NotLeader, NoQuorum: This replica cannot serve the read now.
        """
        waiter = self._future()
        self._submit_read(waiter, timeout_s=timeout_s, anywhere=True)
        index: int = await waiter
        return index

    def _submit_read(self, waiter: Waiter, *, timeout_s: float, anywhere: bool = False, wait_s: float = 0.0) -> None:
        call_id = self._call(waiter, timeout_s, unconfirmed)
        self._turns.take_read(call_id, anywhere=anywhere, wait_ns=int(wait_s * 1e9))
        self._wake()

    async def hand_over(self, to: str | None = None) -> str:
        """Transfer leadership to voter `to`, or to the first voter that is ready, and return the new leader.

        This takes at most one election timeout. Proposals fail with `not-leader` meanwhile.

        Raises:
            NotLeader: This replica is not the leader.
            NoSuccessor: No voter took over.
        """
        waiter = self._future()
        self._guard(self._turns.hand_over, self._call(waiter, HAND_OVER_S_MAX, unconfirmed), to)
        leader: str = await waiter
        return leader

    async def change_members(self, change: Change, *, timeout_s: float) -> int:
        """Change the cluster's membership and return the index of the resulting configuration.

        Raises:
            NotLeader, MembershipRefused: The change was not started.
            OutcomeUnknown: The change did not finish in time, but still may.
        """
        waiter = self._future()
        self._guard(self._turns.change_members, self._call(waiter, timeout_s, unknown), change)
        index: int = await waiter
        return index

    async def snapshot(self, index: int, *, timeout_s: float) -> tuple[Snapshot, File]:
        """Return a durable snapshot that covers the applied `index`, and its open file, which the caller closes.

        Raises:
            SnapshotLate: No snapshot was written in time.
        """
        waiter = self._future()
        self._guard(self._turns.want_snapshot, self._call(waiter, timeout_s, no_snapshot), index)
        snapshot: Snapshot = await waiter
        return snapshot, self._store.snapshots.open_file(snapshot)

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        """Return once `index` is applied here; raises NoQuorum when that takes too long."""
        if index <= self._turns.digester.usable_index:
            return
        waiter = self._future()
        self._turns.calls.wait_applied(self._call(waiter, timeout_s, unconfirmed), index)
        await waiter

    async def run(self) -> None:
        """Drive until `stop`.

        Raises:
            StoreError: a write failed; the process must end.
            Exception: core or state machine failed; the process must end.
        """
        self._loop = asyncio.get_running_loop()
        self._over = self._loop.create_future()
        self._writer.start()
        self._filler.start()
        for lane in self._lanes.values():
            lane.start()
        self._turns.report.recovered()
        tasks = [self._every(_REPORT_S, self._report_disk), self._every(_REFILL_S, self._refill)]
        periodic = [self._loop.create_task(task) for task in tasks]
        try:
            self._refill()
            self._guard(self._turn)
            await self._over
        finally:
            for task in periodic:
                task.cancel()
            await self._close()

    async def stop(self) -> None:
        """Stop `run` after the write in flight and close the store. Pending calls fail."""
        if self._over is None:
            self._store.close()
            return
        if not self._over.done():
            self._over.set_result(None)
        await asyncio.wait_for(self._closed.wait(), 2 * _STOP_S)

    # -- turns -----------------------------------------------------------------------------------

    def _future(self) -> asyncio.Future[Any]:
        if self._loop is None:
            raise not_running()
        return self._loop.create_future()

    def _call(self, waiter: Waiter, timeout_s: float, late: Callable[[], SkerryError]) -> int:
        if self._loop is None or self._over is None or self._over.done():
            raise not_running()
        deadline_ns = self._clock.now_ns() + int(timeout_s * 1e9)
        call_id = self._turns.calls.add(waiter, deadline_ns, late)
        self._expiry.at(deadline_ns)
        return call_id

    def _wake(self) -> None:
        """Schedule a turn, unless one is already scheduled."""
        if not self._turn_due and self._loop is not None:
            self._turn_due = True
            self._loop.call_soon(self._guard, self._turn)

    def _turn(self) -> None:
        self._turn_due = False
        self._turns.turn()

    def _guard(self, work: Callable[..., None], *arguments: Any) -> None:
        """Run `work`, then submit writes and jobs, apply entries and rearm the timer. Any error stops the driver."""
        if self._over is None or self._over.done():
            return
        turns, now_ns = self._turns, self._clock.now_ns
        started_ns = now_ns()
        try:
            work(*arguments)
            self._submit_write()
            if not self._turn_due and turns.settle(started_ns):  # otherwise the scheduled turn applies
                self._submit_write()
            for job in turns.jobs():
                self._lanes[job.lane].submit(job)
        except Exception as error:
            self._fail(error)
            return
        if not self._turn_due and turns.unfinished:
            self._wake()
        self._tick.at(turns.deadline_ns)
        turns.counters.turns.observe(now_ns() - started_ns)

    def _submit_write(self) -> None:
        """Submit the pending write batch, if any, so that the disk works while entries are applied."""
        batch = self._turns.next_batch()
        if batch is not None:
            self._writer.submit(batch)

    # -- threads ---------------------------------------------------------------------------------

    def _written(self, written: Written) -> None:
        self._turns.written(written)
        if not self._store.full:
            self._refill()

    def _refill(self) -> None:
        if self._store.needs_spare:
            self._filler.request()

    def _from_writer(self, written: Written) -> None:
        """Pass a write result from the writer thread to the event loop."""
        self._from_thread(self._guard, self._written, written)

    def _from_filler(self, error: BaseException | None) -> None:
        if error is not None:
            self._from_thread(self._fail, error)

    def _from_lane(self, job: Job) -> None:
        """Pass a finished job from its thread to the event loop."""
        self._from_thread(self._guard, self._turns.job_done, job)

    def _from_thread_end(self) -> None:
        self._from_thread(self._threads_ended.release)

    def _from_thread(self, work: Callable[..., None], *arguments: Any) -> None:
        assert self._loop is not None, "threads run only while the driver does"
        try:
            self._loop.call_soon_threadsafe(work, *arguments)
        except RuntimeError:  # the loop closed while the disk was busy, so the result is not needed
            return

    # -- time ------------------------------------------------------------------------------------

    def _call_later(self, delay_s: float, work: Callable[[], None]) -> asyncio.TimerHandle:
        assert self._loop is not None, "timers are set while the driver runs"
        return self._loop.call_later(delay_s and delay_s + _LATE_S, work)

    def _on_expiry(self) -> None:
        calls = self._turns.calls
        calls.expire(self._clock.now_ns())
        deadline_ns = calls.next_deadline_ns()
        if deadline_ns is not None:
            self._expiry.at(deadline_ns)

    async def _every(self, period_s: float, work: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(period_s)
            work()

    def _report_disk(self) -> None:
        self._turns.report.disk_totals(self._turns.counters)
        self._guard(self._turns.time_writes)

    # -- shutdown --

    def _fail(self, error: BaseException) -> None:
        if self._over is not None and not self._over.done():
            self._over.set_exception(error)

    async def _close(self) -> None:
        """Fail pending calls, wait for the background threads and close the store."""
        calls = self._turns.calls
        for call_id in self._turns.unstepped():
            calls.fail(call_id, not_running())
        calls.fail_all()
        self._tick.cancel()
        self._expiry.cancel()
        self._store.interrupt()
        self._turns.snapshots.interrupt()
        threads: list[Writer | Filler | Lane] = [self._writer, self._filler, *self._lanes.values()]
        for thread in threads:
            thread.stop()
        try:
            async with asyncio.timeout(_STOP_S):
                for _ in threads:
                    await self._threads_ended.acquire()
        except TimeoutError as error:
            raise StoreError("the last write did not finish", hint="the disk is not responding; check it") from error
        else:
            self._store.close()
        finally:
            self._closed.set()

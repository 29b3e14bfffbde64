"""Run a Raft node on asyncio. `Driver` is the public entry point for proposals, reads and membership changes.

The driver adds timers, futures and background threads to `RawNode`. Events are processed while a write is in flight,
and new entries are batched into the next write. A failed write, or an exception from the core or the state machine, is
raised from `run` and never retried. Only a write that could not begin for lack of space waits until there is some.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from cluster.constant_functions import always_zero
from cluster.errors import SkerryError, StoreError
from cluster.protocols import Clock, File, Rng
from cluster.runtime.threads import SystemThreads, Threads, Worker
from raft.core.confchange import Change
from raft.core.core import Core
from raft.core.events import Proposal, Reverted, RoleChanged
from raft.core.state import CoreConfig
from raft.errors import DiskFull
from raft.messages import Append, Message, Snapshot
from raft.node.disk_probe import PROBE_PERIOD_S, DiskProbe
from raft.node.pending import (
    Outcome,
    Waiter,
    no_quorum_error,
    not_running_error,
    outcome_unknown_error,
    snapshot_late_error,
)
from raft.node.raw_node import RawNode
from raft.node.telemetry import ConsistencyStatus, Counters, DriverStatus, status_of
from raft.node.workers import Batch, Job, JobQueue, WriteResult, write_batch
from raft.protocols import Observer, StateMachine, Transport
from raft.storage.log_store import LogStore

_DELAY_MAX_S = 3600.0

_PREALLOCATE_S = 1.0
_REPORT_S = 5.0
_STOP_S = 10.0
_TIMER_SLACK_S = 0.001
"""Added to timer delays. uvloop rounds to milliseconds, and a timer that fires early would be rearmed in a loop."""
TRANSFER_S_MAX = 120.0
"""A call deadline longer than any election timeout. The core times a transfer out before this."""


class TimerHandle(Protocol):
    """A pending timer."""

    def cancel(self) -> None:
        """Cancel the timer."""
        ...


class DeadlineTimer:
    """A timer that calls `callback` at or after the earliest deadline that was set.

    Moving the deadline later does not reset the underlying timer. It fires early, and `callback` sets the next
    deadline. This makes frequent moves, such as one per heartbeat, cost a single comparison.

    Args:
        call_later: Starts a timer, given a delay in seconds and a function.
        callback: Called after the timer has been cleared.
    """

    def __init__(
        self, clock: Clock, call_later: Callable[[float, Callable[[], None]], TimerHandle], callback: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._call_later = call_later
        self._callback = callback
        self._handle: TimerHandle | None = None
        self.deadline_ns = 0

    def fire_by(self, deadline_ns: int) -> None:
        """Make the timer fire no later than `deadline_ns`."""
        if self._handle is not None:
            if self.deadline_ns <= deadline_ns:
                return
            self._handle.cancel()
        self.deadline_ns = deadline_ns
        delay_s = min(max(0.0, (deadline_ns - self._clock.now_ns()) / 1e9), _DELAY_MAX_S)
        self._handle = self._call_later(delay_s, self._fire)

    def cancel(self) -> None:
        """Clear the timer."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _fire(self) -> None:
        self._handle = None
        self._callback()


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
        off_cpu_ns: A clock that advances only while the calling thread is not running. See `raw_node.REST_FACTOR`.
    """

    def __init__(
        self,
        *,
        config: CoreConfig,
        store: LogStore,
        transport: Transport,
        clock: Clock,
        rng: Rng,
        machine: StateMachine,
        observer: Observer,
        threads: Threads | None = None,
        admit: Callable[[bytes], bytes] = lambda command: command,
        off_cpu_ns: Callable[[], int] = always_zero,
    ) -> None:
        threads = threads or SystemThreads()
        self._node = RawNode(
            config=config,
            store=store,
            transport=transport,
            clock=clock,
            rng=rng,
            machine=machine,
            observer=observer,
            off_cpu_ns=off_cpu_ns,
            sleep=threads.sleep,
        )
        self._admit = admit
        self._store = store
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopped: asyncio.Future[None] | None = None
        self._turn_due = False
        self._tick = DeadlineTimer(clock, self._call_later, lambda: self._run_guarded(self._node.tick))
        self._expiry = DeadlineTimer(clock, self._call_later, self._on_expiry)
        self._threads_ended = asyncio.Semaphore(0)
        self._closed = asyncio.Event()
        self._write_submitted_ns = 0
        self._preallocating = False
        on_exit = self._from_thread_end
        self._writer = threads.worker("raft-writer", self._write_in_thread, on_exit)
        self._preallocator = threads.worker("raft-filler", self._preallocate_in_thread, on_exit)
        self._disk_probe = DiskProbe()
        self._prober = threads.worker("raft-prober", self._probe_in_thread, on_exit)
        self._job_threads = {
            name: threads.worker(f"raft-state-{name}", self._run_job_in_thread, on_exit) for name in JobQueue
        }
        self._threads: list[Worker[Any]] = [self._writer, self._preallocator, self._prober, *self._job_threads.values()]

    # -- public interface --

    @property
    def core(self) -> Core:
        """The core. Do not step or modify it."""
        return self._node.core

    @property
    def counters(self) -> Counters:
        """Counters for metrics."""
        return self._node.counters

    @property
    def on_role(self) -> list[Callable[[RoleChanged], None]]:
        """Callbacks run on the event loop after each `RoleChanged`. Append to subscribe."""
        return self._node.on_role

    @property
    def on_members(self) -> list[Callable[[], None]]:
        """Callbacks run on the event loop when a new configuration takes effect. Append to subscribe."""
        return self._node.on_members

    @property
    def on_reverted(self) -> list[Callable[[Reverted], None]]:
        """Callbacks that must call `LogStore.mark_reverted` and restart the replica. Append to subscribe."""
        return self._node.on_reverted

    @property
    def on_consistency(self) -> list[Callable[[], None]]:
        """Callbacks run on the event loop when `consistency` changes. Append to subscribe."""
        return self._node.digester.on_consistency

    @property
    def consistency(self) -> ConsistencyStatus:
        """The result of comparing this replica's state digest with the others'."""
        return self._node.digester.consistency

    @property
    def leader(self) -> str | None:
        """The leader as far as this replica knows."""
        return self._node.core.leader

    @property
    def applied_index(self) -> int:
        """Index of the last entry the state machine has applied."""
        return self._node.applier.index

    @property
    def is_probe_overdue(self) -> bool:
        """Whether the disk hangs, according to the `DiskProbe` of an idle replica."""
        return self._disk_probe.is_overdue

    @property
    def stalled_s(self) -> float:
        """For how long this replica has stalled in total."""
        return self._node.stalled_ns / 1e9

    def is_behind_quorum(self, within_s: float) -> bool:
        """Return whether a quorum confirmed a read this recently, at an index that is not applied here yet."""
        index, confirmed_ns = self._node.last_read
        return index > self.applied_index and self._clock.now_ns() - confirmed_ns < within_s * 1e9

    def status(self) -> DriverStatus:
        """Return this replica's status, including follower progress if it is the leader."""
        return status_of(self._node.core, self._node.applier.index)

    def receive(self, sender: str, message: Message, store: str) -> None:
        """Handle a peer's message, or drop it if the inbox is full. `store` comes from the peer's handshake.

        A message is stepped at once if no turn is due, which saves its response one iteration of a busy event loop.
        Entries wait for the next turn, so that those that arrive together share a write.
        """
        self._node.queue_message(sender, store, message)
        if self._turn_due or (type(message) is Append and message.entries):
            self._wake()
        else:
            self._run_guarded(self._turn_without_applying)

    def peer_down(self, peer: str, is_refused: bool) -> None:
        """Report that the connections with `peer` have closed. If a redial `is_refused`, it appears to have exited."""
        self._run_guarded(self._node.peer_down, peer, is_refused)

    async def propose(self, data: bytes, *, timeout_s: float, label: str = "") -> Outcome:
        """Commit and apply a command. Proposals made in the same loop iteration are batched.

        With a `label`, the trace says which log entry the command became.

        Raises:
            NotLeader, Overloaded, LogFull, DiskFull, ProposalDropped: The command was not applied.
            OutcomeUnknown: The command may still be applied.
        """
        data = self._admit(data)
        self._node.check_proposal(data)
        waiter = self._future()
        self._node.queue_proposal(Proposal(self._register_call(waiter, timeout_s, outcome_unknown_error), data, label))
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

    async def confirm_leadership(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        """Like `read_index`, but do not wait for apply. Entries after the returned index may be committed."""
        waiter = self._future()
        self._node.calls.skip_apply(self._submit_read(waiter, timeout_s=timeout_s, wait_s=wait_s))
        index: int = await waiter
        return index

    async def linearizable_read(self, *, timeout_s: float) -> int:
        """Return a linearizable read index once it is applied. Works on any replica and uses leases if enabled.

        Raises:
            NotLeader, NoQuorum: This replica cannot serve the read now.
        """
        waiter = self._future()
        self._submit_read(waiter, timeout_s=timeout_s, anywhere=True)
        index: int = await waiter
        return index

    def _submit_read(self, waiter: Waiter, *, timeout_s: float, anywhere: bool = False, wait_s: float = 0.0) -> int:
        call_id = self._register_call(waiter, timeout_s, no_quorum_error)
        self._node.queue_read(call_id, anywhere=anywhere, wait_ns=int(wait_s * 1e9))
        self._wake()
        return call_id

    async def transfer_leadership(self, to: str | None = None, *, why: str = "") -> str:
        """Transfer leadership to voter `to`, or to the first voter that is ready, and return the new leader.

        This takes at most one election timeout. Proposals fail with `not-leader` meanwhile. `why` is recorded in the
        trace.

        Raises:
            NotLeader: This replica is not the leader.
            NoSuccessor: No voter took over.
        """
        if why:
            self._node.tracer.transfer_requested(why)
        waiter = self._future()
        self._run_guarded(
            self._node.transfer_leadership, self._register_call(waiter, TRANSFER_S_MAX, no_quorum_error), to
        )
        leader: str = await waiter
        return leader

    async def change_members(self, change: Change, *, timeout_s: float) -> int:
        """Change the cluster's membership and return the index of the resulting configuration.

        Raises:
            NotLeader, MembershipRefused: The change was not started.
            OutcomeUnknown: The change did not finish in time, but still may.
        """
        waiter = self._future()
        self._run_guarded(
            self._node.change_members, self._register_call(waiter, timeout_s, outcome_unknown_error), change
        )
        index: int = await waiter
        return index

    async def snapshot(self, index: int, *, timeout_s: float) -> tuple[Snapshot, File]:
        """Return a durable snapshot that covers the applied `index`, and its open file, which the caller closes.

        Raises:
            SnapshotLate: No snapshot was written in time.
        """
        waiter = self._future()
        self._run_guarded(
            self._node.request_snapshot, self._register_call(waiter, timeout_s, snapshot_late_error), index
        )
        snapshot: Snapshot = await waiter
        return snapshot, self._store.snapshots.open_file(snapshot)

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        """Return once `index` is applied here; raises NoQuorum when that takes too long."""
        if index <= self._node.digester.usable_index:
            return
        waiter = self._future()
        self._node.calls.wait_applied(self._register_call(waiter, timeout_s, no_quorum_error), index)
        await waiter

    async def run(self) -> None:
        """Run the replica until `stop` is called.

        Raises:
            StoreError: A write failed. The process must exit.
            Exception: The core or the state machine failed. The process must exit.
        """
        self._loop = asyncio.get_running_loop()
        self._stopped = self._loop.create_future()
        for thread in self._threads:
            thread.start()
        self._node.tracer.recovered()
        tasks = [
            self._every(_REPORT_S, self._report_disk),
            self._every(_PREALLOCATE_S, self._preallocate),
            self._every(PROBE_PERIOD_S, self._probe_disk),
        ]
        periodic = [self._loop.create_task(task) for task in tasks]
        try:
            self._preallocate()
            self._run_guarded(self._turn)
            await self._stopped
        finally:
            for task in periodic:
                task.cancel()
            await self._close()

    async def stop(self) -> None:
        """Stop `run` after the write in flight and close the store. Pending calls fail."""
        if self._stopped is None:
            self._store.close()
            return
        if not self._stopped.done():
            self._stopped.set_result(None)
        await asyncio.wait_for(self._closed.wait(), 2 * _STOP_S)

    # -- turns -----------------------------------------------------------------------------------

    def _future(self) -> asyncio.Future[Any]:
        if self._loop is None:
            raise not_running_error()
        return self._loop.create_future()

    def _register_call(self, waiter: Waiter, timeout_s: float, timeout_error: Callable[[], SkerryError]) -> int:
        if self._loop is None or self._stopped is None or self._stopped.done():
            raise not_running_error()
        deadline_ns = self._clock.now_ns() + int(timeout_s * 1e9)
        call_id = self._node.calls.add(waiter, deadline_ns, timeout_error)
        self._expiry.fire_by(deadline_ns)
        return call_id

    def _wake(self) -> None:
        """Schedule a turn, unless one is already scheduled."""
        if not self._turn_due and self._loop is not None:
            self._turn_due = True
            self._loop.call_soon(self._run_guarded, self._turn)

    def _turn(self) -> None:
        self._turn_due = False
        self._node.turn()

    def _turn_without_applying(self) -> None:
        """Leave committed entries to the next turn. The links write what this turn sent before that."""
        self._node.turn()
        if self._node.has_work:
            self._wake()

    def _run_guarded(self, work: Callable[..., None], *arguments: Any) -> None:
        """Run `work`, then submit writes and jobs, apply entries and rearm the timer. Any error stops the driver."""
        if self._stopped is None or self._stopped.done():
            return
        node, now_ns = self._node, self._clock.now_ns
        started_ns = now_ns()
        try:
            work(*arguments)
            self._submit_write()
            if not self._turn_due and node.apply_committed(started_ns):  # otherwise the scheduled turn applies
                self._submit_write()
            for job in node.jobs():
                self._job_threads[job.queue].submit(job)
        except Exception as error:
            self._fail(error)
            return
        if not self._turn_due and node.has_work:
            self._wake()
        self._tick.fire_by(min(node.deadline_ns, node.stall_check_ns))
        node.counters.turns.observe(now_ns() - started_ns)

    def _submit_write(self) -> None:
        """Submit the pending write batch, if any, so that the disk works while entries are applied."""
        batch = self._node.next_batch()
        if batch is not None:
            self._write_submitted_ns = self._clock.now_ns()
            self._writer.submit(batch)

    # -- threads ---------------------------------------------------------------------------------

    def _on_written(self, written: WriteResult) -> None:
        self._node.on_written(written)
        if not self._store.full:
            self._preallocate()

    def _preallocate(self) -> None:
        if self._store.needs_spare and not self._preallocating:
            self._preallocating = True
            self._preallocator.submit(None)

    def _write_in_thread(self, batch: Batch) -> None:
        written = write_batch(self._store, batch, self._clock, self._write_submitted_ns)
        if isinstance(written.error, DiskFull):
            self._from_thread(self._run_guarded, self._on_no_segment, batch)
        else:
            self._from_thread(self._run_guarded, self._on_written, written)

    def _on_no_segment(self, batch: Batch) -> None:
        """Repeat a batch later. That is safe, because no write failed, and entries replace their earlier copies."""
        self._node.on_no_space()
        self._call_later(_PREALLOCATE_S, lambda: self._run_guarded(self._writer.submit, batch))

    def _preallocate_in_thread(self, _: None) -> None:
        try:
            self._store.prepare_spare()
        except BaseException as error:
            self._from_thread(self._fail, error)
        self._preallocating = False

    def _probe_disk(self) -> None:
        if self._disk_probe.on_period(self._store.frames):
            self._prober.submit(None)

    def _probe_in_thread(self, _: None) -> None:
        try:
            self._store.probe()
        except StoreError as error:
            self._from_thread(self._fail, error)
        self._from_thread(self._disk_probe.on_finished)

    def _run_job_in_thread(self, job: Job) -> None:
        job.run(self._clock)
        self._from_thread(self._run_guarded, self._node.job_done, job)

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
        return self._loop.call_later(delay_s and delay_s + _TIMER_SLACK_S, work)

    def _on_expiry(self) -> None:
        calls = self._node.calls
        calls.expire(self._clock.now_ns())
        deadline_ns = calls.next_deadline_ns()
        if deadline_ns is not None:
            self._expiry.fire_by(deadline_ns)

    async def _every(self, period_s: float, work: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(period_s)
            work()

    def _report_disk(self) -> None:
        self._node.tracer.disk_totals(self._node.counters)
        self._run_guarded(self._node.report_write_latency)

    # -- shutdown --

    def _fail(self, error: BaseException) -> None:
        if self._stopped is not None and not self._stopped.done():
            self._stopped.set_exception(error)

    async def _close(self) -> None:
        """Fail pending calls, wait for the background threads and close the store."""
        calls = self._node.calls
        for call_id in self._node.queued_proposal_ids():
            calls.fail(call_id, not_running_error())
        calls.fail_all()
        self._tick.cancel()
        self._expiry.cancel()
        self._store.interrupt()
        self._node.snapshots.interrupt()
        for thread in self._threads:
            thread.stop()
        try:
            async with asyncio.timeout(_STOP_S):
                for _ in self._threads:
                    await self._threads_ended.acquire()
        except TimeoutError as error:
            raise StoreError("the last write did not finish", hint="the disk is not responding; check it") from error
        else:
            self._store.close()
        finally:
            self._closed.set()

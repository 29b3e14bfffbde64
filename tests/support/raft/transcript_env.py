"""Run transcripts: replicas, their disks and the messages between them, driven by one-line commands."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from zlib import crc32

from cluster.errors import ProtocolViolation
from raft.core.confchange import AddMember, Change, RemoveMember, enter_joint
from raft.core.core import Core
from raft.core.events import (
    Apply,
    ApplyDone,
    ChangeMembers,
    ChunkTaken,
    Digested,
    Effect,
    Event,
    PeerGone,
    Persist,
    Proposal,
    Proposed,
    ReadRequested,
    Received,
    Restore,
    Role,
    Send,
    SendChunk,
    SnapshotReceived,
    SnapshotTaken,
    StateDropped,
    TakeChunk,
    Tick,
    TransferLeadership,
    WritesTimed,
)
from raft.core.state import CoreConfig
from raft.messages import HardState, Message, Snapshot, SnapshotChunk
from tests.support.raft.manual_cluster import FIXED_T, MS, FixedRng, T, log_of
from tests.support.raft.stepped_replica import SteppedReplica
from tests.support.raft.transcript_format import describe_configuration, describe_effect, describe_log, describe_write
from tests.support.raft.transcript_replica import TranscriptReplica
from tools.modelcheck.search import describe_entry, describe_message

SNAPSHOT_BYTES = 12

_IMPORTANT = (
    " of members ",
    " leads ",
    " commits ",
    " configuration of entry ",
    " restores ",
    " step",
    "check-quorum",
    "hangs",
)


class TranscriptError(Exception):
    """A transcript command is invalid or cannot be completed."""


class TranscriptEnv:
    """The cluster of one transcript. Each `do_` method implements a command."""

    def __init__(self) -> None:
        self.now = 0
        self.config: dict[str, Any] = {}
        self.replicas: dict[str, TranscriptReplica] = {}
        self.mail: list[tuple[str, str, str, Message]] = []
        self.lines: list[str] = []
        self._calls = 0
        self._indent = ""

    def do(self, line: str) -> list[str]:
        """Run one command and return its output lines."""
        self.lines = []
        verb, *words = line.split()
        command: Callable[..., None] | None = getattr(self, f"do_{verb.replace('-', '_')}", None)
        if command is None:
            raise TranscriptError(f"there is no command {verb!r}")
        command(*words)
        return self.lines

    # -- setup ---------------------------------------------------------------------------------

    def do_members(self, count: str, *options: str) -> None:
        """`members 3 [setting=number ...]`: start three bootstrapped replicas that have entry 1."""
        names = [f"n{number}" for number in range(1, int(count) + 1)]
        self.config = {key: int(value) for key, _, value in (option.partition("=") for option in options)}
        self.replicas = {name: TranscriptReplica(name) for name in names}
        for name in names:
            self._start_with_log(name, [1])

    def do_empty(self, count: str) -> None:
        """`empty 3`: start three replicas with empty disks."""
        self.replicas = {
            name: TranscriptReplica(name) for name in [f"n{number}" for number in range(1, int(count) + 1)]
        }
        for name in self.replicas:
            self._start(name)

    def do_log(self, name: str, *terms: str) -> None:
        """`log n1 1 1 2`: restart n1 with a durable log whose entries have these terms."""
        self._start_with_log(name, [int(term) for term in terms])

    def do_term(self, name: str, term: str, *vote: str) -> None:
        """`term n1 3 [n2]`: restart n1 in term 3, with a vote for n2."""
        self.replicas[name].disk.hard_state = HardState(int(term), vote[0] if vote else None)
        self._start(name)

    def _start_with_log(self, name: str, terms: list[int]) -> None:
        disk = self.replicas[name].disk
        disk.entries, disk.hard_state = log_of(self.replicas, terms), HardState(terms[-1], None)
        self._start(name)

    def _start(self, name: str) -> None:
        replica = self.replicas[name]
        config = CoreConfig(
            id=name,
            store_id=replica.store_id,
            peers=tuple(self.replicas),
            may_bootstrap=replica.may_bootstrap,
            **{**FIXED_T, "snapshot_chunk_bytes": 4, "snapshot_catchup_entries": 0, **self.config},
        )
        core = Core(config, replica.disk.recovered(), FixedRng(int(name[1:])), self.now)
        replica.process = SteppedReplica(core, replica.disk, lambda effect: self._send(name, effect.to, effect.message))

    # -- time ----------------------------------------------------------------------------------

    def do_wait(self, ms: str) -> None:
        """`wait 50`: advance the clock by 50 ms without ticking any replica."""
        self.now += int(ms) * MS

    def do_timeout(self, name: str) -> None:
        """`timeout n1`: advance the clock to n1's election deadline, and tick only n1."""
        state = self._core(name)._state
        self.now = max(self.now, state.election_deadline_ns)
        self._step(name, Tick(self.now))

    def do_tick(self, name: str) -> None:
        """`tick n1`: advance the clock to the replica's next deadline."""
        self.now = max(self.now, self._core(name).next_deadline_ns())
        self._step(name, Tick(self.now))

    def do_beat(self, name: str) -> None:
        """`beat n1`: advance the clock by T/4, so that the leader's heartbeat is due."""
        self.now += T // 4
        self._step(name, Tick(self.now))

    # -- client requests -----------------------------------------------------------------------

    def do_propose(self, name: str, *commands: str) -> None:
        """`propose n1 x y`: propose two commands in one batch."""
        proposals = []
        for command in commands:
            self._calls += 1
            proposals.append(Proposal(self._calls, command.encode()))
        self._step(name, Proposed(self.now, tuple(proposals)))

    def do_read(self, name: str, read: str) -> None:
        """`read n1 7`: request a linearizable read with ID 7."""
        self._step(name, ReadRequested(self.now, (int(read),)))

    def do_ask(self, name: str, read: str) -> None:
        """`ask n2 7`: request a linearizable read that any replica may answer, by lease or read index."""
        self._step(name, ReadRequested(self.now, (int(read),), anywhere=True))

    def do_hand_over(self, name: str, *to: str) -> None:
        """`hand-over n1 [n2]`: request a leadership transfer from n1, optionally to n2."""
        self._calls += 1
        self._step(name, TransferLeadership(self.now, self._calls, to[0] if to else None))

    def do_gone(self, name: str, peer: str) -> None:
        """`gone n2 n1`: tell n2 that its connection from n1 closed and that n1's host refuses new connections."""
        self._step(name, PeerGone(self.now, peer))

    # -- members -------------------------------------------------------------------------------

    def do_add(self, name: str, member: str) -> None:
        """`add n1 n4`: ask the leader n1 to add n4."""
        self._change_members(name, AddMember(member, f"{member}:1"))

    def do_remove(self, name: str, member: str) -> None:
        """`remove n1 n3`: ask the leader n1 to remove n3."""
        self._change_members(name, RemoveMember(member))

    def do_arrive(self, name: str) -> None:
        """`arrive n4`: start a replica that is in no configuration, with an empty disk."""
        self.replicas[name] = TranscriptReplica(name)
        self.replicas[name].may_bootstrap = False
        self._start(name)

    def _change_members(self, name: str, change: Change) -> None:
        self._calls += 1
        self._step(name, ChangeMembers(self.now, self._calls, change))

    def do_change(self, name: str, *members: str) -> None:
        """`change n1 n1 n2 [learners n3]`: make the leader n1 enter a joint configuration with these members."""
        core = self._core(name)
        assert core.configuration is not None, "a leader has a configuration"
        split = members.index("learners") if "learners" in members else len(members)
        voters, learners = (
            {member: self.replicas[member].store_id for member in group}
            for group in (members[:split], members[split + 1 :])
        )
        core._replication.reconfigure(enter_joint(core.configuration, voters, learners))
        self._step(name, Tick(self.now))

    # -- state machines ------------------------------------------------------------------------

    def do_digest(self, name: str, index: str, digest: str) -> None:
        """`digest n1 16 aa`: report that n1's state at index 16 has the digest aa."""
        self._step(name, Digested(self.now, int(index), f"0:{digest}"))

    def do_give_up(self, name: str) -> None:
        """`give-up n1`: report that n1 has stopped applying entries and taking snapshots."""
        self._step(name, StateDropped(self.now))

    # -- disks ---------------------------------------------------------------------------------

    def do_writes_take(self, name: str, ms: str) -> None:
        """`writes-take n1 50`: end a measurement period in which n1's writes took 50 ms."""
        self._step(name, WritesTimed(self.now, int(ms) * MS))

    def do_persist(self, *names: str) -> None:
        """`persist [n1 n2]`: complete the pending writes of these replicas (default: all), one at a time."""
        for name in names or tuple(self.replicas):
            while self._process(name).pending_writes:
                self.do_persist_oldest(name)

    def do_persist_oldest(self, name: str) -> None:
        """`persist-oldest n1`: complete n1's oldest pending write."""
        self._process(name).finish_oldest_write(self.replicas[name].disk, self.now, partial(self._step, name))

    def do_crash(self, name: str) -> None:
        """`crash n1`: cut n1's power. Pending writes and held messages are lost, but messages in flight are not."""
        for write in self._process(name).pending_writes:
            self._print(f"{name} loses write {write.write}: {describe_write(write)}")
        self.replicas[name].process = None

    def do_restart(self, name: str) -> None:
        """`restart n1`: start n1 from its disk."""
        self._start(name)
        self.do_show(name)

    def do_wipe(self, name: str, store: str) -> None:
        """`wipe n3 d`: restart n3 with an empty disk and the store ID d."""
        replica = self.replicas[name] = TranscriptReplica(name)
        replica.store_id, replica.may_bootstrap = store.rjust(32, "0"), False
        self.mail = [sent for sent in self.mail if sent[2] != name]
        self._start(name)

    def do_snapshot(self, name: str) -> None:
        """`snapshot n1`: take a durable snapshot at n1's applied index."""
        replica, core = self.replicas[name], self._core(name)
        header = core.describe_snapshot(core.applied_index)
        snapshot = Snapshot(header, SNAPSHOT_BYTES, crc32(name.encode(), header.base.index))
        replica.snapshots[snapshot.id] = replica.disk.snapshot = snapshot
        self._step(name, SnapshotTaken(self.now, snapshot))
        base = replica.disk.base = core.log.base
        replica.disk.entries = tuple(entry for entry in replica.disk.entries if entry.index > base.index)
        self.do_show(name)

    # -- messages ------------------------------------------------------------------------------

    def do_deliver(self, *links: str) -> None:
        """`deliver [n1->n2 n1->* ...]`: deliver the messages in flight on these links (default: all)."""
        for sender, store, to, message in self._take_messages(links):
            if self.replicas[to].process is not None:
                self._receive(sender, store, to, message)

    def do_deliver_one(self, link: str) -> None:
        """`deliver-one n1->n2`: deliver only the first message on this link."""
        first, *rest = self._take_messages((link,))
        self.mail = rest + self.mail
        self._receive(*first)

    def do_overtake(self, link: str) -> None:
        """`overtake n1->n2`: move the last message on this link ahead of all other messages."""
        *others, last = self._take_messages((link,))
        self.mail = [last, *others, *self.mail]
        self.do_mail()

    def do_repeat(self, *links: str) -> None:
        """`repeat n1->n2`: deliver the messages on this link, and keep copies in flight."""
        taken = self._take_messages(links)
        for sent in taken:
            self._receive(*sent)
        self.mail = taken + self.mail

    def do_drop(self, *links: str) -> None:
        """`drop n1->n2`: drop the messages on this link."""
        for sender, _, to, message in self._take_messages(links):
            self._print(f"{sender}->{to} is lost: {describe_message(message)}")

    def do_mail(self) -> None:
        """`mail`: list the messages in flight."""
        for sender, _, to, message in self.mail:
            self._print(f"{sender}->{to} {describe_message(message)}")

    def _take_messages(self, links: tuple[str, ...]) -> list[tuple[str, str, str, Message]]:
        wanted = [link.split("->") for link in links]

        def matches(sender: str, to: str) -> bool:
            return not wanted or any(one in ("*", sender) and other in ("*", to) for one, other in wanted)

        taken = [sent for sent in self.mail if matches(sent[0], sent[2])]
        self.mail = [sent for sent in self.mail if not matches(sent[0], sent[2])]
        return taken

    def _receive(self, sender: str, store: str, to: str, message: Message) -> None:
        self._print(f"{sender}->{to} {describe_message(message)}")
        self._indent = "  "
        try:
            self._step(to, Received(self.now, sender, message, store))
        except ProtocolViolation as error:
            self._print(f"{to} closes the link: {error.message}")
        self._indent = ""

    # -- shortcuts -----------------------------------------------------------------------------

    def do_settle(self, *names: str) -> None:
        """`settle [n1 n2]`: complete writes and deliver messages among these replicas until none remain.

        Messages from or to other replicas stay in flight. Only role changes, configuration changes and commits are
        printed.
        """
        among = names or tuple(name for name, replica in self.replicas.items() if replica.process is not None)
        for _ in range(1000):
            self.do_persist(*among)
            links = [f"{one}->{other}" for one in among for other in among if one != other]
            if not any(sender in among and to in among for sender, _, to, _ in self.mail):
                break
            self.do_deliver(*links)
        else:
            raise TranscriptError("the cluster still sends messages after 1000 rounds")
        self.lines = [line.strip() for line in self.lines if any(word in line for word in _IMPORTANT)]

    def do_run(self, ms: str, *names: str) -> None:
        """`run 150 [n1 n2]`: run these replicas normally for 150 ms, and drop messages from or to other replicas.

        The output is filtered as in `settle`.
        """
        among = names or tuple(name for name, replica in self.replicas.items() if replica.process is not None)
        end, lines = self.now + int(ms) * MS, []
        while True:
            self.lines = []
            self.do_settle(*among)
            lines += self.lines
            self.mail = [sent for sent in self.mail if sent[0] not in among and sent[2] not in among]
            deadline, name = min((self._core(name).next_deadline_ns(), name) for name in among)
            if deadline > end:
                break
            self.now = max(self.now, deadline)
            self.lines = []
            self._step(name, Tick(self.now))
            lines += [line for line in self.lines if any(word in line for word in _IMPORTANT)]
        self.now, self.lines = end, lines

    def do_elect(self, name: str, *among: str) -> None:
        """`elect n1 [n2 n3]`: advance the clock by 2 T, time out n1 and settle. Retry if n1 learns of a newer term."""
        lines = []
        for _ in range(3):
            self.now += 2 * T
            self.lines = []
            self.do_timeout(name)
            self.do_settle(*((name, *among) if among else ()))
            lines += self.lines
            if self._core(name).role is Role.LEADER:
                self.lines = lines
                return
        raise TranscriptError(f"{name} was not elected")

    def do_quietly(self, *command: str) -> None:
        """`quietly COMMAND`: run the command and discard its output."""
        self.do(" ".join(command))
        self.lines = []

    # -- queries -------------------------------------------------------------------------------

    def do_show(self, *names: str) -> None:
        """`show [n1]`: print each replica's state. In the log, `|` marks the durable index and `!` the commit index."""
        for name in names or tuple(self.replicas):
            if self.replicas[name].process is None:
                self._print(f"{name} is down")
                continue
            core = self._core(name)
            vote = f", vote {core.voted_for}" if core.voted_for else ""
            leader = f" of {core.leader}" if core.leader and core.role is not Role.LEADER else ""
            self._print(f"{name} {core.role}{leader}, term {core.term}{vote}, log {describe_log(core)}")

    def do_progress(self, name: str) -> None:
        """`progress n1`: print the leader's progress record for each follower."""
        for peer, progress in self._core(name).progress.items():
            waits = f", {progress.inflight_messages} messages in flight" if progress.inflight_messages else ""
            self._print(f"{peer} {progress.state}, match {progress.match}, next {progress.next}{waits}")

    def do_lag(self, name: str) -> None:
        """`lag n1`: print whether n1 stores and applies committed entries in time."""
        core = self._core(name)
        self._print(f"{name} makes progress" if not core.lag else f"{name} lags: {core.lag.name.lower()}")

    def do_configuration(self, name: str) -> None:
        """`configuration n1`: print n1's active configuration."""
        configuration = self._core(name).configuration
        self._print(describe_configuration(configuration) if configuration else "none")

    # -- effects -------------------------------------------------------------------------------

    def _process(self, name: str) -> SteppedReplica:
        process = self.replicas[name].process if name in self.replicas else None
        if process is None:
            raise TranscriptError(f"{name} is not running")
        return process

    def _core(self, name: str) -> Core:
        return self._process(name).core

    def _print(self, line: str) -> None:
        self.lines.append(self._indent + line)

    def _step(self, name: str, event: Event) -> None:
        self._process(name).step(event, partial(self._execute, name))

    def _execute(self, name: str, effect: Effect) -> None:
        replica = self.replicas[name]
        match effect:
            case Persist():
                self._print(f"{name} write {effect.write}: {describe_write(effect)}")
            case Send(to=to, message=message):
                newest = self._process(name).pending_writes[-1]
                self._print(f"{name}->{to} {describe_message(message)}  (waits for write {newest.write})")
            case Apply(entries=entries):
                self._print(f"{name} applies {' '.join(map(describe_entry, entries))}")
                self._step(name, ApplyDone(self.now, entries[-1].index))
            case SendChunk():
                data = bytes(min(effect.bytes_max, SNAPSHOT_BYTES - effect.offset))
                self._send(name, effect.to, SnapshotChunk(effect.term, effect.snapshot, effect.offset, data))
            case TakeChunk(chunk=chunk):
                self._take_chunk(name, chunk)
            case Restore(snapshot=snapshot):
                replica.disk.snapshot = snapshot
                self._print(f"{name} restores the state at {snapshot.index}@{snapshot.term}")
            case _:
                self._print(describe_effect(name, effect))

    def _send(self, name: str, to: str, message: Message) -> None:
        self.mail.append((name, self.replicas[name].store_id, to, message))
        self._print(f"{name}->{to} {describe_message(message)}")

    def _take_chunk(self, name: str, chunk: SnapshotChunk) -> None:
        """Accept a chunk only at the next expected offset, as the snapshot store does."""
        replica, snapshot = self.replicas[name], chunk.snapshot
        have = replica.received_bytes.get(snapshot, 0)
        if chunk.data and chunk.offset == have:
            have = replica.received_bytes[snapshot] = have + len(chunk.data)
        if have < snapshot.size_bytes:
            self._step(name, ChunkTaken(self.now, snapshot, have))
            return
        self._print(f"{name} has the whole snapshot {snapshot.index}@{snapshot.term}")
        whole = [peer.snapshots[snapshot] for peer in self.replicas.values() if snapshot in peer.snapshots]
        self._step(name, SnapshotReceived(self.now, whole[0]))

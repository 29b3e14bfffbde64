"""The environment of an interaction case: several replicas, one message queue and the commands that drive them.

Only commands make progress. `process-ready` lets a replica write, send and apply. `deliver-msgs` delivers its queued
messages. `stabilize` repeats both until no work is left.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from raft.core.confchange import InvalidChange, enter_joint, leave_joint, simple_change
from raft.core.events import ApplyDone, Persisted, Role, SnapshotTaken, Tick
from raft.core.log import HASH_START
from raft.messages import (
    CONFIGURATION,
    Append,
    AppendReply,
    Base,
    Configuration,
    Snapshot,
    SnapshotChunk,
    SnapshotHeader,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    encode_configuration,
)
from tests.peers.raft_changes import NOBODY, number_of, store_of, target
from tests.peers.raft_node import ELECTION_TICKS, ForwardedRequest, Mail, Node

Case = dict[str, Any]
ROUNDS_MAX = 1000
NODE_OPTIONS = (
    "voters", "learners", "index", "content", "inflight", "prevote", "checkquorum", "async-storage-writes", "read-only",
    "disable-conf-change-validation", "step-down-on-removal", "max-committed-size-per-ready",
)  # fmt: skip
"""The last two have no effect: Skerry always steps down on removal, and chooses its own batch size for applying."""


class Unknown(Exception):
    """An unknown command or argument."""


class World:
    """The cluster of one case. Each `do_` method implements a command."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.queue: list[tuple[str, str, Mail]] = []
        self.files: dict[Any, Snapshot] = {}
        self._quiet = False
        self.changes: dict[tuple[int, int], list[str]] = {}
        """The entry type and requested changes of each proposed configuration change, by term and index."""

    def do(self, step: Case) -> None:
        """Run one command, or raise `Unknown`."""
        command: Callable[[list[str], Case, list[str]], None] | None
        command = getattr(self, f"do_{step['cmd'].replace('-', '_')}", None)
        if command is None:
            raise Unknown(f"there is no command {step['cmd']!r}")
        options = {key: value if isinstance(value, list) else [value] for key, value in step.get("kv", {}).items()}
        before = {name: dict(node.reported) for name, node in self.nodes.items()}
        command(step.get("args", []), options, step.get("input", []))
        if self._quiet or options.get("log-level") == ["none"]:
            for name, node in self.nodes.items():
                node.reported = before.get(name, {})

    def node(self, number: str) -> Node:
        """Return the node with this number, or raise `Unknown`."""
        if f"n{number}" not in self.nodes:
            raise Unknown(f"there is no node {number}")
        return self.nodes[f"n{number}"]

    # -- setup ---------------------------------------------------------------------------------

    def do_add_nodes(self, args: list[str], options: Case, _: list[str]) -> None:
        """Add nodes. With `voters` or `learners` they start from a snapshot at `index`, and otherwise empty."""
        if unknown := [key for key in options if key not in NODE_OPTIONS]:
            raise Unknown(f"nodes have no option {unknown[0]!r}")
        voters, learners = (
            {f"n{number}": store_of(f"n{number}") for number in options.get(key, []) if number}
            for key in ("voters", "learners")
        )
        snapshot = None
        if voters or learners:
            base = Base(int(options["index"][0]), 1, HASH_START)
            configuration = encode_configuration(_without_retired(replace(NOBODY, voters=voters, learners=learners)))
            snapshot = Snapshot(SnapshotHeader(base, base, base.index, configuration), 1, 0)
            self.files[snapshot.id] = snapshot
        single = {key: value[0] for key, value in options.items() if value}
        for _each in range(int(args[0])):
            name = f"n{len(self.nodes) + 1}"
            self.nodes[name] = Node(name, single, snapshot, self.files, self._post)

    def _post(self, sender: str, to: str, message: Mail) -> None:
        self.queue.append((sender, to, message))

    def do_log_level(self, args: list[str], *_: object) -> None:
        """Set the log level. At `none`, no state changes are reported."""
        self._quiet = args[0].lower() == "none"

    # -- processing ----------------------------------------------------------------------------

    def do_process_ready(self, args: list[str], *_: object) -> None:
        for number in args:
            self._process(self.node(number))

    def _process(self, node: Node) -> None:
        node.process_ready()

    def do_deliver_msgs(self, args: list[str], options: Case, _: list[str]) -> None:
        """Deliver messages to the named nodes, and drop those for the nodes in `drop`. `type` filters the messages."""
        kinds = [name.lower() for name in options.get("type", [])]
        for number in args:
            self._deliver(f"n{number}", kinds)
        for number in options.get("drop", []):
            self._take_messages(f"n{number}", kinds)

    def _take_messages(self, name: str, kinds: list[str]) -> list[tuple[str, str, Mail]]:
        taken = [
            queued for queued in self.queue if queued[1] == name and (not kinds or kind_of(queued[2]).lower() in kinds)
        ]
        self.queue = [queued for queued in self.queue if not any(queued is one for one in taken)]
        return taken

    def _deliver(self, name: str, kinds: list[str]) -> bool:
        taken = self._take_messages(name, kinds)
        for sender, _, message in taken:
            self.node(name[1:]).receive(sender, message)
        return bool(taken)

    def do_stabilize(self, args: list[str], options: Case, _: list[str]) -> None:
        nodes = [self.node(number) for number in args] or list(self.nodes.values())
        for _round in range(ROUNDS_MAX):
            moved = False
            for node in nodes:
                if node.has_ready:
                    self._process(node)
                    moved = True
            for node in nodes:
                moved |= self._deliver(node.name, [])
            for node in nodes:
                while node.writes:
                    node.write()
                    moved = True
            for node in nodes:
                while node.applying:
                    node.apply()
                    moved = True
            if not moved:
                return
        raise Unknown(f"the cluster is still busy after {ROUNDS_MAX} rounds")

    def do_process_append_thread(self, args: list[str], *_: object) -> None:
        for number in args:
            if self.node(number).writes:
                self.node(number).write()

    def do_process_apply_thread(self, args: list[str], *_: object) -> None:
        for number in args:
            if self.node(number).applying:
                self.node(number).apply()

    # -- time ----------------------------------------------------------------------------------

    def do_tick_heartbeat(self, args: list[str], *_: object) -> None:
        self.node(args[0]).tick()

    def do_tick_election(self, args: list[str], *_: object) -> None:
        for _each in range(ELECTION_TICKS):
            self.node(args[0]).tick()

    def do_set_randomized_election_timeout(self, args: list[str], options: Case, _: list[str]) -> None:
        self.node(args[0]).timeout_ticks = int(options["timeout"][0])

    def do_campaign(self, args: list[str], *_: object) -> None:
        self.node(args[0]).campaign()

    # -- proposals -----------------------------------------------------------------------------

    def do_propose(self, args: list[str], *_: object) -> None:
        data = args[1].strip('"').encode() if len(args) > 1 else b""
        self.node(args[0]).ask(ForwardedRequest("MsgProp", lambda node: node.propose(data)))

    def do_propose_conf_change(self, args: list[str], options: Case, given: list[str]) -> None:
        changes, single = " ".join(given).split(), options.get("v1", ["false"])[0] == "true"
        transition = options.get("transition", ["auto"])[0]
        self.node(args[0]).ask(ForwardedRequest("MsgProp", lambda node: self._write(node, changes, single, transition)))

    def _write(self, node: Node, changes: list[str], single: bool, transition: str) -> None:
        """Propose a change as the peer does: an invalid one becomes an empty entry, and a transfer drops it."""
        core, configuration = node.core, node.core.configuration
        if core._transfer.in_progress:
            return
        pending = max(core.configuration_index, node.inherited) > core.applied_index
        try:
            if configuration is None or (pending and node.changes_checked):
                raise InvalidChange("one change at a time")
            changed = _without_retired(_changed(configuration, changes, single, transition))
        except InvalidChange:
            node.propose(b"")
            return
        core._replication.reconfigure(changed)
        kind = "EntryConfChange" if single else "EntryConfChangeV2"
        self.changes[core.term, core.last_index] = [kind, " ".join(changes)]
        node.step(Tick(node.now))

    def do_transfer_leadership(self, _: list[str], options: Case, __: list[str]) -> None:
        successor = f"n{options['to'][0]}"
        self.node(options["from"][0]).ask(
            ForwardedRequest("MsgTransferLeader", lambda node: node.transfer_leadership(successor))
        )

    def do_forget_leader(self, args: list[str], *_: object) -> None:
        node = self.node(args[0])
        if node.core.role is Role.FOLLOWER and node.forgets:
            node.core._state.become(Role.FOLLOWER, None, "it was told to forget its leader")
            node.step(Tick(node.now))

    def do_report_unreachable(self, args: list[str], *_: object) -> None:
        """Report that the first node could not reach the second."""
        self.node(args[0]).unreachable(f"n{args[1]}")

    # -- snapshots -----------------------------------------------------------------------------

    def do_compact(self, args: list[str], *_: object) -> None:
        node = self.node(args[0])
        index = int(args[1])
        node.step(SnapshotTaken(node.now, self._snapshot(node, index)))
        node.stored = [entry for entry in node.stored if entry.index > index]

    def do_send_snapshot(self, args: list[str], *_: object) -> None:
        node = self.node(args[0])
        snapshot = self._snapshot(node, node.core.applied_index)
        self._post(node.name, f"n{args[1]}", SnapshotChunk(node.core.term, snapshot.id, 0, b""))

    def _snapshot(self, node: Node, index: int) -> Snapshot:
        snapshot = Snapshot(node.core.describe_snapshot(index), 1, 0)
        self.files[snapshot.id] = snapshot
        return snapshot

    # -- queries -------------------------------------------------------------------------------

    def do_raft_state(self, *_: object) -> None:
        for node in self.nodes.values():
            node.reported |= node.state

    def do_raft_log(self, args: list[str], *_: object) -> None:
        node = self.node(args[0])
        node.reported["log"] = [
            [entry.term, entry.index, *self._describe_entry(entry.term, entry.index, entry.kind, entry.data)]
            for entry in node.stored
        ]

    def _describe_entry(self, term: int, index: int, kind: int, data: bytes) -> list[Any]:
        if kind == CONFIGURATION:
            return self.changes.get((term, index), ["EntryConfChangeV2", ""])
        return ["EntryNormal", f'"{data.decode()}"']

    def do_status(self, args: list[str], *_: object) -> None:
        node = self.node(args[0])
        core = node.core
        own = {"state": "Replicate", "match": core.durable_index, "next": core.durable_index + 1}
        others = {
            str(number_of(name)): {"state": one.state.capitalize(), "match": one.match, "next": one.next}
            for name, one in core.progress.items()
        }
        node.reported["progress"] = {str(number_of(node.name)): own, **others} if core.role is Role.LEADER else {}


def _without_retired(configuration: Configuration) -> Configuration:
    """Match the peer, which lets removed members return."""
    return replace(configuration, retired=())


def _changed(configuration: Configuration, changes: list[str], single: bool, transition: str) -> Configuration:
    """Apply the changes as the peer does.

    It enters a joint configuration for several changes or on request, and leaves it automatically unless the transition
    is explicit.
    """
    if not changes:
        return leave_joint(configuration)
    voters, learners = target(configuration, changes)
    if single or (transition == "auto" and len(changes) == 1):
        return simple_change(configuration, voters, learners)
    return enter_joint(configuration, voters, learners, autoleave=transition != "explicit")


def kind_of(message: Mail) -> str:
    """Return the peer's name for the equivalent message type."""
    match message:
        case Append(entries=entries):
            return "MsgApp" if entries else "MsgHeartbeat"
        case AppendReply():
            return "MsgAppResp"
        case VoteRequest(pre=pre):
            return "MsgPreVote" if pre else "MsgVote"
        case VoteReply(pre=pre):
            return "MsgPreVoteResp" if pre else "MsgVoteResp"
        case SnapshotChunk():
            return "MsgSnap"
        case TimeoutNow():
            return "MsgTimeoutNow"
        case ForwardedRequest(kind=kind):
            return kind
        case Persisted():
            return "MsgStorageAppendResp"
        case ApplyDone():
            return "MsgStorageApplyResp"
    return type(message).__name__

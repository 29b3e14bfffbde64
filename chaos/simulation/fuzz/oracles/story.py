"""Check that the story of a run is true.

The story is derived from the trace, so the trace cannot vouch for it. A `Witness` reads the simulator's own state
instead: the Raft cores, the kernels' process tables, the links, and the responses that reach the clients.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from http import HTTPStatus
from itertools import pairwise, permutations
from typing import Any, Final, assert_never

from chaos.report.story.summary import stated_facts
from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.fuzz.report import Failure
from chaos.trace.events import Trace
from chaos.trace.facts import (
    Acknowledged,
    Cut,
    Disconnected,
    Elected,
    Ended,
    Fact,
    Halted,
    Judged,
    Leading,
    NoAcknowledgement,
    Obstructed,
    OwnerMove,
    Placed,
    RanOn,
    Replaced,
    ReplicaStates,
    RingChanged,
    Unanswered,
    Votes,
)
from chaos.trace.members import job_of
from cluster.sharding import ring_of
from cluster.telemetry.watchdog import FREEZE_MS_MIN
from cluster.trace_codes import TICK_MS
from raft.core.events import Role
from scheduler.controllers.shards import DEAD_S, POLL_S
from scheduler.model.provisional import is_provisional

SAMPLE_NS: Final = 20_000_000
SLACK_S: Final = 0.002
"""The story has whole milliseconds, and a trace file has whole microseconds."""
CUT_SLACK_S: Final = 0.01
DRIFT_SLACK_S: Final = 0.05
"""A node measures a silence on its own clock, which may drift."""
HALT_SLACK_S: Final = 0.2
"""A process is last seen up to one tick of its watchdog before it halts."""
EXIT_DELAY_S: Final = (TICK_MS + FREEZE_MS_MIN) / 1000
"""A sandboxer that is held up, as by slow forks, sees an exit late. Its watchdog records no shorter delay than this."""
RECONNECT_S: Final = 2.0
_CHANGES: Final = frozenset({"role", "run", "shard", "merge", "fault", "heal", "process"})
"""The kinds of events at which the state is sampled at once. They say only when to look, and never what is true."""


@dataclass
class Process:
    """A time in which the kernel of a node ran an attempt. `until_s` is infinite if it ran to the end."""

    allocation: str
    epoch: int
    node: str
    since_s: float
    until_s: float = float("inf")


@dataclass(frozen=True)
class LeaderView:
    """The wall clock of a leader, and the peers to which it replicated normally."""

    wall_ms: int
    followers: list[str]


@dataclass(frozen=True)
class Sample:
    """The state of the replicas at a time.

    Attributes:
        halted: The replicas whose process existed, but did not run.
        blocked: The ordered pairs of replicas whose link was blocked.
        leaders: Every replica that led, even if in an old term.
        programs: The processes of all machines that ran, each as ``MACHINE/PROGRAM#NUMBER``.
        has_fault: Whether any injected fault was active.
        roles: The role and the term of each running replica, unless it is shutting down.
        owners: The owner of each node, on the replica that has applied the most.
    """

    at_s: float
    leader: str
    running: frozenset[str]
    halted: frozenset[str]
    blocked: frozenset[tuple[str, str]]
    leaders: dict[str, LeaderView]
    programs: frozenset[str]
    has_fault: bool
    roles: dict[str, tuple[str, int]]
    owners: dict[str, str | None]


@dataclass
class VoteMessage:
    """A vote request or its reply. `received_s` is infinite if it never arrived."""

    type: str
    sender: str
    receiver: str
    is_grant: bool
    sent_s: float
    received_s: float = float("inf")


class Witness:
    """Record what really happens in a simulation. It schedules nothing, so it does not change the run.

    Times are Unix seconds on the true clock.

    Attributes:
        elected_s: When each (replica, term) was first seen leading.
        rings: The owners and the nodes that changed their owner, by epoch.
        acknowledged_s: When each job submission first succeeded at its client, by request ID.
        stopped_s: When a replica applied a stop of a job, by job.
        placed_s: When a replica first applied the placement of each (allocation, epoch).
        ended_s: When the processes of each (allocation, epoch) ended.
        renewed_s: When each node's lease was granted or renewed.
    """

    def __init__(self) -> None:
        self.elected_s: dict[tuple[str, int], float] = {}
        self.rings: dict[int, tuple[tuple[str, ...], tuple[OwnerMove, ...]]] = {}
        self.processes: list[Process] = []
        self.samples: list[Sample] = []
        self.acknowledged_s: dict[str, float] = {}
        self.stopped_s: dict[str, list[float]] = {}
        self.placed_s: dict[tuple[str, int], float] = {}
        self.ended_s: dict[tuple[str, int], list[float]] = {}
        self.renewed_s: dict[str, list[float]] = {}
        self.votes: list[VoteMessage] = []
        self._votes_by_id: dict[str, VoteMessage] = {}
        self._faults: set[str] = set()
        self._open: dict[tuple[str, str, int], Process] = {}
        self._decided_ms: dict[int, int] = {}
        self._due_ns = 0
        self._applied = 0
        self._owners: dict[str, str | None] = {}

    def watch(self, cluster: SimCluster, api: SimApi) -> None:
        """Begin to record. Call this before the cluster starts."""
        self._cluster = cluster
        cluster.world.recording.observers.append(self._on_event)
        api.on_response.append(self._on_response)

    def _now_s(self) -> float:
        return self._cluster.world.clock.wall_ns() / 1e9

    def _on_response(self, body: Any, status: int) -> None:
        if isinstance(body, dict) and "job" in body and status in (HTTPStatus.OK, HTTPStatus.CREATED):
            self.acknowledged_s.setdefault(body.get("request_id", ""), self._now_s())

    def _note(self, node: str, kind: str, fields: dict[str, Any]) -> None:
        """Keep the true time of what leaves no state to sample."""
        match kind, fields:
            case "job", {"outcome": "stopped"}:
                self.stopped_s.setdefault(fields["job"], []).append(self._now_s())
            case "place", {"do": "bind"}:
                self.placed_s.setdefault((fields["allocation"], fields["epoch"]), self._now_s())
            case "run", {"do": "ended" | "emptied"}:  # from the kernel
                self.ended_s.setdefault((fields["allocation"], fields["epoch"]), []).append(self._now_s())
            case "lease", {"do": "grant" | "renew"}:
                self.renewed_s.setdefault(node, []).append(self._now_s())
            case "send" | "drop", {"type": "vote-request" | "vote-reply", "to": receiver}:
                self.votes.append(
                    VoteMessage(fields["type"], node, receiver, bool(fields.get("granted")), self._now_s())
                )
                self._votes_by_id[fields.get("m", "")] = self.votes[-1]
            case "recv", {"type": "vote-request" | "vote-reply"}:
                self._votes_by_id[fields["m"]].received_s = self._now_s()
            case "fault", _:
                self._faults.add(fields["id"])
            case "heal", _:
                self._faults.discard(fields["id"])

    def _on_event(self, node: str, kind: str, fields: dict[str, Any]) -> None:
        now_ns = self._cluster.world.now_ns
        self._note(node, kind, fields)
        if kind not in _CHANGES and now_ns < self._due_ns:
            return
        # A fault is traced before it is applied, so look again at the next event.
        self._due_ns = now_ns if kind in _CHANGES else now_ns + SAMPLE_NS
        self._sample_replicas()
        self._sample_nodes()

    def _sample_replicas(self) -> None:
        cluster, now_s = self._cluster, self._now_s()
        replicas, leaders = cluster.live_replicas(), {}
        for name, replica in replicas.items():
            core, store = replica.replication.driver.core, replica.state.store
            if core.role is Role.LEADER:
                self.elected_s.setdefault((name, core.term), now_s)
                leaders[name] = LeaderView(replica.context.wall_ms(), replica.replication.replicating_peers())
            if store.shards.epoch not in self.rings and (before := store.shards.owners_at(store.shards.epoch - 1)):
                nodes = sorted(node for node in store.nodes.names if store.nodes.entry(node) is not None)
                moves = (OwnerMove(n, ring_of(before).owner(n) or "", store.shards.owner(n) or "") for n in nodes)
                self.rings[store.shards.epoch] = store.shards.owners, tuple(m for m in moves if m.source != m.target)
                self._decided_ms[store.shards.epoch] = store.shards.history[-1].time_ms

        pairs = permutations((*cluster.replicas, *cluster.removable), 2)
        blocked = [pair for pair in pairs if cluster.world.network.is_blocked(*pair)]
        running = [name for name in replicas if (process := cluster.process(name)) and not process.incarnation.halted]
        halted = frozenset(replicas).difference(running)
        leader = cluster.leader() or ""
        hosts = cluster.world.hosts.values()
        programs = frozenset(process.name for host in hosts for process in host.incarnations if not process.halted)
        state = frozenset(running), halted, frozenset(blocked), leaders, programs, bool(self._faults)
        cores = {name: replicas[name].replication.driver.core for name in running if not cluster.is_stopping(name)}
        roles = {name: (core.role.value, core.term) for name, core in cores.items()}
        self.samples.append(Sample(now_s, leader, *state, roles, self._newest_owners()))

    def _newest_owners(self) -> dict[str, str | None]:
        for replica in self._cluster.live_replicas().values():
            if replica.state.index > self._applied:
                store, self._applied = replica.state.store, replica.state.index
                self._owners = {node: store.shards.owner(node) for node in store.nodes.slot_of}
        return self._owners

    def _sample_nodes(self) -> None:
        now_s = self._now_s()
        running = [
            (node, allocation, epoch)
            for node, workloads in self._cluster.processes().items()
            for (allocation, epoch), workload in workloads.items()
            if not workload.paused
        ]
        for key in [key for key in self._open if key not in running]:
            # A kernel that loses power still lists its workloads at its last event, and the next one may come late.
            ended_s = self.ended_s.get(key[1:], [0.0])[-1]
            self._open.pop(key).until_s = ended_s if ended_s >= self.samples[-2].at_s else now_s
        for node, allocation, epoch in running:
            if (node, allocation, epoch) not in self._open:
                self._open[node, allocation, epoch] = process = Process(allocation, epoch, node, now_s)
                self.processes.append(process)

    def decided_s(self, epoch: int, leader: str) -> float | None:
        """Return when a leader's own clock showed the time that is stored with an epoch, or None if it never did."""
        stored_ms = self._decided_ms.get(epoch, 0)
        led = (sample for sample in self.samples if leader in sample.leaders)
        error_ms, at_s = min(
            ((abs(sample.leaders[leader].wall_ms - stored_ms), sample.at_s) for sample in led), default=(0, None)
        )
        return at_s if error_ms <= 1000 * POLL_S else None

    def samples_between(self, since_s: float, until_s: float) -> list[Sample]:
        """Return the samples of a period, with its ends."""
        first = bisect_left(self.samples, since_s - SLACK_S, key=lambda sample: sample.at_s)
        return self.samples[first : bisect_right(self.samples, until_s + SLACK_S, key=lambda sample: sample.at_s)]


def check_story(trace: Trace, witness: Witness) -> list[Failure]:
    """Return a failure for each false statement, and for each election or change of the ring that is not told."""
    stated = stated_facts(trace)
    details = [f'"{text}" is false: {truth}' for fact, text in stated if (truth := contradiction(fact, witness))]
    elections = {(fact.replica, fact.term) for fact, _ in stated if isinstance(fact, Elected)}
    epochs = {fact.epoch for fact, _ in stated if isinstance(fact, RingChanged)}
    details += [
        f"the election of {name} in term {term} is not told"
        for name, term in witness.elected_s
        if (name, term) not in elections
    ]
    details += [f"epoch {epoch} of the ring is not told" for epoch in witness.rings if epoch not in epochs]
    return [Failure("story-is-true", detail) for detail in details]


def contradiction(fact: Fact, witness: Witness) -> str:
    """Return what really happened if that contradicts the fact, and otherwise ""."""
    match fact:
        case Elected():
            at_s = witness.elected_s.get((fact.replica, fact.term))
            return "" if at_s is not None and at_s <= fact.at_s + SLACK_S else "it did not lead that term by then"
        case RingChanged():
            ring = witness.rings.get(fact.epoch)
            return "" if ring == (fact.owners, fact.moves) else f"the owners and moves were {ring}"
        case Obstructed() | Judged():
            return _wrong_cause(fact, witness)
        case Leading():
            # A fault that hits in the middle of a write is traced only afterwards.
            earlier = witness.samples_between(0, fact.at_s - 2 * SLACK_S)[-1:]
            leaders = {sample.leader for sample in (*earlier, *witness.samples_between(fact.at_s, fact.at_s))}
            return "" if fact.replica in leaders else f"the leader was {sorted(leaders)}"
        case ReplicaStates():
            samples = witness.samples_between(fact.since_s, fact.until_s)
            ran = [name for name in fact.stopped if all(name in sample.running for sample in samples)]
            idle = [name for name in fact.running if not any(name in sample.running for sample in samples)]
            return f"{ran} ran throughout, and {idle} never did" if ran or idle else ""
        case Disconnected():
            pair = fact.replica, fact.other
            for sample in witness.samples_between(fact.since_s, fact.until_s):
                if not sample.running.issuperset(pair) or not sample.blocked.isdisjoint((pair, pair[::-1])):
                    return ""
            return f"{fact.replica} and {fact.other} were connected throughout"
        case RanOn():
            return _wrong_nodes(fact, witness)
        case Replaced():
            return _wrong_replacement(fact, witness)
        case Placed():
            times_s = [witness.placed_s.get(attempt, 0) for attempt in fact.attempts]
            return "" if all(_is_within(fact, at_s) for at_s in times_s) else f"they were placed at {times_s}"
        case Ended():
            return _wrong_end(fact, witness)
        case Votes():
            return _wrong_votes(fact, witness)
        case Cut():
            return _wrong_cut(fact, witness)
        case Halted():
            return _wrong_halt(fact, witness)
        case Unanswered():
            renewals_s = witness.renewed_s.get(fact.node, ())
            if any(fact.since_s + DRIFT_SLACK_S < at_s < fact.until_s - SLACK_S for at_s in renewals_s):
                return "its lease was renewed meanwhile"
            samples = witness.samples_between(fact.since_s - RECONNECT_S, fact.until_s)
            return "" if any(sample.has_fault for sample in samples) else "nothing was wrong with the cluster"
        case NoAcknowledgement():
            during = (
                fact.since_s + SLACK_S < at_s < fact.until_s - SLACK_S for at_s in witness.acknowledged_s.values()
            )
            return f"{count} were acknowledged" if (count := sum(during)) else ""
        case Acknowledged():
            count = len(witness.acknowledged_s)
            return "" if count == fact.writes else f"{count} were acknowledged"
        case _:
            assert_never(fact)


def _is_within(fact: Placed | Ended | Votes, at_s: float) -> bool:
    return fact.since_s - SLACK_S <= at_s <= fact.until_s + SLACK_S


def _wrong_end(fact: Ended, witness: Witness) -> str:
    for attempt in fact.attempts:
        ends_s = witness.ended_s.get(attempt, ())
        if ends_s and not any(fact.since_s - EXIT_DELAY_S <= at_s <= fact.until_s + SLACK_S for at_s in ends_s):
            return f"{attempt} ended at {ends_s}"
    return ""


def _wrong_votes(fact: Votes, witness: Witness) -> str:
    def messages(type_: str, sender: str, receiver: str) -> list[VoteMessage]:
        return [vote for vote in witness.votes if (vote.type, vote.sender, vote.receiver) == (type_, sender, receiver)]

    requests = [vote for vote in messages("vote-request", fact.candidate, fact.voter) if _is_within(fact, vote.sent_s)]
    replies = messages("vote-reply", fact.voter, fact.candidate)
    responses = [vote for vote in replies if fact.since_s < vote.received_s <= fact.until_s]
    granted = sum(vote.is_grant for vote in responses)
    samples = witness.samples_between(fact.since_s, fact.until_s)
    was_paused = any(fact.voter in sample.halted for sample in samples)
    unanswered = len(requests) - len(responses)
    dues_s = [*(vote.sent_s for vote in requests[1:]), fact.until_s]
    counts = {
        "paused": len(requests) if was_paused else 0,
        "unreceived": sum(vote.received_s == float("inf") for vote in requests),
        "late": sum(
            due_s - SLACK_S < vote.received_s < float("inf") for vote, due_s in zip(requests, dues_s, strict=False)
        ),
        "rejected": len(responses) - granted,
        "granted": granted,
    }
    count = counts.get(fact.outcome, unanswered)
    least = {"all": len(requests), "most": len(requests) // 2 + 1}.get(fact.share, 1)
    is_true = count >= least and granted == fact.granted
    return "" if is_true else f"of {len(requests)} requests to {fact.voter}: {counts}"


def _wrong_cut(fact: Cut, witness: Witness) -> str:
    # A fault is traced before it is applied, and a heal afterwards.
    during = witness.samples_between(fact.since_s + CUT_SLACK_S, fact.until_s - CUT_SLACK_S)
    if not all(sample.blocked.issuperset(fact.links) for sample in during):
        return "some of these links worked meanwhile"
    before = witness.samples_between(0, fact.since_s - CUT_SLACK_S)[-1:]
    after = witness.samples_between(fact.until_s + CUT_SLACK_S, float("inf"))[:1]
    is_longer = during and any(sample.blocked == during[0].blocked for sample in (*before, *after))
    return "the cut lasted longer" if is_longer else ""


def _wrong_halt(fact: Halted, witness: Witness) -> str:
    prefix = f"{fact.node}/{fact.process}#"
    earlier = witness.samples_between(0, fact.earliest_s)
    own = {program for sample in earlier for program in sample.programs if program.startswith(prefix)}
    if not any(
        own & sample.programs for sample in witness.samples_between(fact.earliest_s - HALT_SLACK_S, fact.since_s)
    ):
        return "it had not run just before"
    during = witness.samples_between(fact.since_s + 2 * SLACK_S, fact.until_s - 2 * SLACK_S)
    return "it ran meanwhile" if any(own & sample.programs for sample in during) else ""


def _wrong_cause(fact: Obstructed | Judged, witness: Witness) -> str:
    decided_s = witness.decided_s(fact.epoch, fact.leader)
    if decided_s is None:
        return f"{fact.leader} did not lead when that was decided"
    # The leader polls, and counts a replica as live for `DEAD_S`. So these bounds are generous.
    samples = witness.samples_between(decided_s - 2 * DEAD_S, decided_s + POLL_S)
    if isinstance(fact, Obstructed):
        early = (sample for sample in samples if sample.at_s <= decided_s - DEAD_S / 2)
        is_true = any(_is_obstructed(fact, sample) for sample in early)
        return "" if is_true else f"that did not hold for {fact.replica} when the leader began to miss it"
    views = [(sample.at_s, sample.leaders[fact.leader]) for sample in samples if fact.leader in sample.leaders]
    if fact.is_live:
        return "" if any(fact.replica in view.followers for _, view in views) else f"{fact.replica} did not follow it"
    missed_s = sum(end_s - at_s for (at_s, view), (end_s, _) in pairwise(views) if fact.replica not in view.followers)
    return "" if missed_s >= DEAD_S / 2 else f"it had missed {fact.replica} for only {missed_s:.3f} s"


def _is_obstructed(fact: Obstructed, sample: Sample) -> bool:
    match fact.how:
        case "down" | "silent":  # a machine without power halts its process
            return fact.replica not in sample.running
        case "paused" | "frozen":
            return fact.replica in sample.halted
        case "disconnected":
            return sample.has_fault
        case "reach":
            return (fact.replica, fact.leader) in sample.blocked
        case "hear":
            return (fact.leader, fact.replica) in sample.blocked and (fact.replica, fact.leader) not in sample.blocked


def _wrong_nodes(fact: RanOn, witness: Witness) -> str:
    own = [process for process in witness.processes if process.allocation == fact.allocation]
    for at_s in (fact.at_s - SLACK_S, fact.at_s, fact.at_s + SLACK_S):
        nodes = tuple(sorted(process.node for process in own if process.since_s <= at_s < process.until_s))
        if nodes == fact.nodes:
            return ""
    return f"{fact.allocation} ran on {nodes}"


def _wrong_replacement(fact: Replaced, witness: Witness) -> str:
    own = [process for process in witness.processes if process.allocation == fact.allocation]
    new = next((p for p in own if p.node == fact.target and abs(p.since_s - fact.at_s) <= SLACK_S), None)
    if new is None:
        return f"{fact.allocation} did not start on {fact.target} then"
    earlier = [process for process in own if process is not new and process.since_s <= new.since_s]
    last_s = max((process.until_s for process in earlier), default=0)
    old = next((p for p in earlier if p.node == fact.source and p.until_s >= last_s - SLACK_S), None)
    if old is None:
        return f"{fact.allocation} had not run last on {fact.source}"
    is_tie = old.until_s - SLACK_S <= new.until_s <= old.until_s + SLACK_S
    # If the job's stop ended both copies, their order proves nothing. A provisional copy may not have been adopted.
    stops_s = witness.stopped_s.get(job_of(fact.allocation), ())
    ended_with_job = any(new.since_s - SLACK_S <= stop_s <= new.until_s + SLACK_S for stop_s in stops_s)
    could_have_moved = new.until_s > old.until_s or ended_with_job
    could_have_stayed = new.until_s <= old.until_s or (ended_with_job and is_provisional(new.epoch))
    is_true = could_have_moved if fact.has_moved else could_have_stayed
    if not is_tie and not is_true:
        return f"the old copy of {fact.allocation} ran until {old.until_s}, and the new one until {new.until_s}"
    overlap_s = max(0, min(old.until_s, new.until_s, witness.samples[-1].at_s) - new.since_s)
    excess_s = fact.overlap_ms / 1000 - overlap_s
    if (excess_s if fact.is_bound else abs(excess_s)) > SLACK_S + SAMPLE_NS / 1e9:
        return f"both copies of {fact.allocation} ran for {overlap_s:.3f} s"
    return ""

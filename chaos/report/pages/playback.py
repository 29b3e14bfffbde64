"""Derive from a trace what the picture shows at every moment.

Each part of the picture has a *track*: its values, each with the time for which it holds. The picture at a moment is
the values that hold then. So the page only has to seek, which `picture_at` does in the same way.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, Generic, TypeVar

from msgspec import Struct
from msgspec.structs import asdict, replace

from chaos.backends.protocols import MachineFault, ProcessState
from chaos.report.pages.members import MemberTimeline
from chaos.report.pages.network import MATRIX_NODES_MAX
from chaos.report.pages.timeline import STARTING, Bar, Timeline, natural_key, roles
from chaos.report.picture.state import (
    Belief,
    Copy,
    CopyState,
    ImpairedLink,
    Member,
    Network,
    Node,
    Picture,
    drawn_copies,
)
from chaos.report.story.shards import owners_of
from chaos.trace.attempts import Attempt, attempts, first_hand_events
from chaos.trace.events import Event
from chaos.trace.faults import HEALTHY
from chaos.trace.members import member_phase
from chaos.trace.nodes import removals
from chaos.trace.placements import Placement, earlier_placements, first_applied, log_start, placements, waits
from chaos.trace.provisional import fork_events
from chaos.trace.reachability import Phase, reachability, sides_of
from cluster.sharding import ring_of
from scheduler.model.provisional import is_provisional

T = TypeVar("T")
FOREVER: Final = 1 << 53
Track = list[tuple[int, int, T]]
"""(start, exclusive end, value), in microseconds on the timeline's axis."""


class Playback(Struct, frozen=True):
    """The tracks of a `Picture`."""

    replicas: Track[Member]
    networks: Track[Network]
    nodes: Track[Node] = []
    copies: Track[Copy] = []
    waiting: Track[str] = []
    is_system: bool = False


def picture_at(playback: Playback, us: int) -> Picture:
    """Return the picture at a position on the axis."""

    def values(track: Track[T]) -> list[T]:
        return [value for start, end, value in track if start <= us < end]

    return Picture(
        **asdict(next(iter(values(playback.networks)), Network())),
        replicas=values(playback.replicas),
        nodes=values(playback.nodes),
        copies=values(playback.copies),
        waiting=values(playback.waiting),
        is_system=playback.is_system,
    )


class _Steps(Generic[T]):
    """A value that changes at given times. Of several changes at one time, the last counts."""

    def __init__(self, initial: T, changes: Iterable[tuple[int, T]] = ()) -> None:
        ordered = sorted(changes, key=lambda change: change[0])
        self.times = [us for us, _ in ordered]
        self._values = [initial, *(value for _, value in ordered)]

    def at(self, us: int) -> T:
        return self._values[bisect_right(self.times, us)]


def _track(times: Iterable[int], values_at: Callable[[int], Iterable[T]]) -> Track[T]:
    """Evaluate a function at the times at which its values may change, and join the spans of equal values."""
    track: Track[T] = []
    positions: list[int] = []
    for us in sorted({0, *times}):
        before, positions = positions, []
        for value in values_at(us):
            same = next((position for position in before if track[position][2] == value), None)
            if same is None:
                positions.append(len(track))
                track.append((us, FOREVER, value))
            else:
                positions.append(same)
                before.remove(same)
        for position in before:
            track[position] = track[position][0], us, track[position][2]
    return track


def cluster_playback(timeline: Timeline) -> Playback:
    """Return the playback of Skerry's own replicas and nodes."""
    trace = timeline.trace
    phases = _phases(timeline)
    nodes = list(_nodes(timeline, phases))
    names = list(dict.fromkeys(node.id for _, _, node in nodes))
    return Playback(
        replicas=list(_replicas(timeline, phases)),
        networks=_track(phases.times, lambda us: [_network(phases.at(us), names)]),
        nodes=nodes,
        copies=list(_copies(timeline)),
        waiting=[
            (timeline.us(wait.began), end, allocation)
            for allocation, own in trace.derive(waits).items()
            for wait in own
            if timeline.us(wait.began) < (end := timeline.us(wait.ended) if wait.ended else FOREVER)
        ],
    )


def system_playback(timeline: MemberTimeline) -> Playback:
    """Return the playback of a system under test. Of many members, those in the first lanes are shown."""
    phases, states, absences = _phases(timeline.host), timeline.states(), timeline.absences()
    lanes = list(dict.fromkeys(sorted(bar.lane for bar in states)))[:MATRIX_NODES_MAX]
    replicas: Track[Member] = []
    for lane in sorted(lanes, key=lambda lane: natural_key(timeline.lanes[lane].name)):
        own = [[bar for bar in bars if bar.lane == lane] for bars in (states, absences)]
        replicas += _system_member(timeline, timeline.lanes[lane].name, *own)

    def network(us: int) -> list[Network]:
        phase = phases.at(us)
        return [
            Network()
            if phase is None
            else replace(_network(member_phase(timeline.host.trace, phase), ()), machine_faults={})
        ]

    return Playback(replicas, _track(phases.times, network), is_system=True)


def _system_member(timeline: Timeline, name: str, states: Sequence[Bar], absences: Sequence[Bar]) -> Track[Member]:
    state, absence = _bar_steps(timeline, states), _bar_steps(timeline, absences)

    def member(us: int) -> list[Member]:
        bar, fault = state.at(us), absence.at(us)
        process: ProcessState = "running" if fault is None else "paused" if fault.what == "pause" else "stopped"
        if bar is None:
            return [Member(id=name, process=process, responding=True, role="not started")]
        return [Member(id=name, process=process, responding=True, role=bar.label or bar.what)]

    return _track([*state.times, *absence.times], member)


def _bar_steps(timeline: Timeline, bars: Sequence[Bar]) -> _Steps[Bar | None]:
    """Return the bar that is open at each time. One that lasts until the end of the trace stays open."""
    ends: list[tuple[int, Bar | None]] = [(bar.end, None) for bar in bars if bar.start < bar.end < timeline.end]
    return _Steps(None, [*ends, *((bar.start, bar) for bar in bars if bar.start < bar.end or bar.last < 0)])


def _phases(timeline: Timeline) -> _Steps[Phase | None]:
    return _Steps(None, ((timeline.us(phase.began), phase) for phase in timeline.trace.derive(reachability)))


def _network(phase: Phase | None, nodes: Sequence[str]) -> Network:
    if phase is None:
        return Network()
    machine_faults: dict[str, list[MachineFault]] = {}
    for fault in phase.faults:
        for name in () if fault.on_links or fault.absence else fault.nodes:
            machine_faults.setdefault(name, []).append(MachineFault("", fault.kind, fault.node_effect, fault.action))
    impaired = {pair: effect for pair, effect in phase.links.items() if effect != HEALTHY}
    return Network(
        links=[ImpairedLink(source=a, target=b, **asdict(effect)) for (a, b), effect in impaired.items()],
        sides=sides_of(phase.voters, nodes, phase.cuts),
        routes=[[source, *via, target] for (source, target), via in phase.routes.items()],
        machine_faults=machine_faults,
    )


def _process(phase: Phase | None, name: str) -> ProcessState:
    """Return the state of a process. Only an injected fault is known to have killed or paused it."""
    if phase is None:
        return "running"
    condition = phase.condition(name)
    if condition == "down":
        is_injected = any(f.node_effect.is_down and f.touches(name) and not f.observed for f in phase.faults)
        return "stopped" if is_injected else "exited"
    if condition in ("silent", "frozen"):
        return "unresponsive"
    return "paused" if condition == "paused" else "running"


def _replicas(timeline: Timeline, phases: _Steps[Phase | None]) -> Iterator[tuple[int, int, Member]]:
    bars, removed = roles(timeline), removals(timeline.trace)
    for name in sorted(timeline.trace.voters, key=natural_key):
        own = [bar for bar in bars if bar.lane == timeline.number[name]]
        if _has_gap(timeline, name):  # it may have got its role unseen
            own = [replace(bar, what="unknown") if bar.what == STARTING else bar for bar in own]
        track = _replica(timeline, name, _Steps(None, ((bar.start, bar) for bar in own)), phases)
        # Nothing records the end of a replica that was removed, so it leaves the picture with its last event.
        gone = max(bar.end for bar in own) if own and name in removed else FOREVER
        yield from ((start, min(end, gone), member) for start, end, member in track if start < gone)


def _replica(timeline: Timeline, name: str, role: _Steps[Bar | None], phases: _Steps[Phase | None]) -> Track[Member]:
    own = [event for event in timeline.trace.kind("process") if event.n == name]
    # A process can start at the very time at which its predecessor ends, and then have the lower logical time.
    age = {incarnation: number for number, incarnation in enumerate(dict.fromkeys(event.inc for event in own))}
    own.sort(key=lambda event: age[event.inc])
    ends = {"start": False, "stop": True, "fail": True}
    has_exited = _Steps(False, ((timeline.us(e), ends[e.text("do")]) for e in own if e.text("do") in ends))

    def member(us: int) -> list[Member]:
        bar, process = role.at(us), _process(phases.at(us), name)
        if bar is None:
            return [Member(id=name, process=None)]
        if process == "running" and has_exited.at(us):
            process = "exited"
        responding = process in ("running", "paused")
        return [Member(id=name, process=process, responding=responding, role=bar.what, term=bar.number)]

    return _track([*role.times, *phases.times, *has_exited.times], member)


def _nodes(timeline: Timeline, phases: _Steps[Phase | None]) -> Iterator[tuple[int, int, Node]]:
    trace = timeline.trace
    epochs = first_applied(trace.kind("shard"))
    owners = _Steps[tuple[str, ...]]((), ((timeline.us(event), owners_of(event)) for event in epochs))
    fork_changes = fork_events(trace, "fork", "merged")
    forks = {
        name: _Steps(False, ((timeline.us(e), e.text("do") == "fork") for e in fork_changes if e.n == name))
        for name in trace.voters
    }
    states: dict[str, list[tuple[int, str]]] = {}
    if (start := log_start(trace)) is not None:
        earlier = (event for event in trace.kind("lease") if 0 < event.number("registration") < start.number("first"))
        states = {event.text("node"): [(0, "unknown")] for event in earlier}
    for event in first_applied(trace.kind("node"), "node", "do"):
        state = "" if event.text("do") == "removed" else event.text("state")
        states.setdefault(event.text("node"), []).append((timeline.us(event), state))
    sessions: dict[str, list[tuple[int, str | None]]] = {}
    for event in trace.kind("conn"):
        if event.n in states and event.text("what") in ("opened", "closed"):
            peer = event.text("peer") if event.text("what") == "opened" else None
            if event.n not in sessions and peer is None:  # a session that is older than the trace
                sessions[event.n] = [(0, event.text("peer"))]
            sessions.setdefault(event.n, []).append((timeline.us(event), peer))
    common_times = [*phases.times, *owners.times, *map(timeline.us, fork_changes)]

    def track(name: str) -> Track[Node]:
        state, session = _Steps("", states[name]), _Steps(None, sessions.get(name, ()))

        def node(us: int) -> list[Node]:
            process = _process(phases.at(us), name)
            replica = session.at(us) if process in ("running", "paused") else None
            is_traced = bool(session.times) and session.times[0] <= us  # a session may be older than the trace
            return [
                Node(
                    id=name,
                    process=process,
                    state=state.at(us),
                    connected=replica is not None or not is_traced,
                    owner=ring_of(owners.at(us)).owner(name) if owners.at(us) else None,
                    session=replica,
                    provisional=replica in forks and forks[replica].at(us),
                )
            ]

        return _track([*common_times, *state.times, *session.times], lambda us: node(us) if state.at(us) else ())

    for name in sorted(states, key=natural_key):
        yield from track(name)


def _copies(timeline: Timeline) -> Iterator[tuple[int, int, Copy]]:
    trace = timeline.trace
    placed, earlier, ran = trace.derive(placements), earlier_placements(trace), attempts(trace)
    fenced = {
        (event.text("allocation"), event.n, event.number("epoch"))
        for event in first_hand_events(trace)
        if event.text("do") == "fenced"
    }
    for allocation in sorted({*placed, *ran}, key=natural_key):
        beliefs = {
            (placement.bind.text("node"), placement.bind.number("epoch")): _belief(timeline, placement)
            for placement in placed.get(allocation, ())
        }
        runs: dict[tuple[str, int], list[Attempt]] = {key: [] for key in beliefs}
        for attempt in ran.get(allocation, ()):
            key = attempt.node, attempt.epoch
            runs.setdefault(key, []).append(attempt)
            if key not in beliefs and (allocation, *key) in earlier:
                beliefs[key] = _belief(timeline, earlier[allocation, *key])
        states = {
            key: _state(timeline, key[0], own, is_fenced=(allocation, *key) in fenced) for key, own in runs.items()
        }
        yield from _allocation(allocation, states, beliefs)


def _allocation(
    allocation: str, states: dict[tuple[str, int], _Steps[CopyState]], beliefs: dict[tuple[str, int], _Steps[Belief]]
) -> Track[Copy]:
    """Return the track of an allocation's copies. Both arguments are by (node, epoch)."""
    changing: dict[int, list[tuple[str, int]]] = {}
    for key, state in states.items():
        for us in (*state.times, *(beliefs[key].times if key in beliefs else ())):
            changing.setdefault(us, []).append(key)
    current: dict[tuple[str, int], Copy] = {}

    def copies(us: int) -> list[Copy]:
        # A crash loop has many attempts, so only those that change are looked at.
        for node, epoch in changing.get(us, ()):
            belief = beliefs[node, epoch].at(us) if (node, epoch) in beliefs else "none"
            copy = Copy(
                allocation, node, states[node, epoch].at(us), belief, is_provisional(epoch) and belief == "none"
            )
            current[node, epoch] = copy
            if not drawn_copies([copy]):
                del current[node, epoch]
        return drawn_copies(current.values())

    return _track(changing, copies)


def _belief(timeline: Timeline, placement: Placement) -> _Steps[Belief]:
    changes: list[tuple[Event | None, Belief]] = [(placement.bind, "running")]
    for lost, returned in placement.absences:
        changes += [(lost, "unknown"), (returned, "running")]
    changes.append((placement.release, "none"))
    return _Steps[Belief]("none", ((timeline.us(event), belief) for event, belief in changes if event is not None))


def _state(timeline: Timeline, node: str, runs: Sequence[Attempt], *, is_fenced: bool) -> _Steps[CopyState]:
    """Return what an attempt really did. It has several `runs` if its node restarted it."""
    changes: list[tuple[int, CopyState]] = []
    for run in runs:
        start = timeline.us(run.started)
        changes.append((start, "running"))
        is_exact = run.ended is not None and run.ended.ms == run.end_ms
        end = (
            timeline.us(run.ended) if run.ended and (is_exact or not run.certain) else timeline.place(run.end_ms / 1000)
        )
        if not run.certain:
            changes.append((max(start, timeline.place(run.end_ms / 1000)), "unknown"))
        if run.ended is not None:
            changes.append((max(end, changes[-1][0]), "fenced" if is_fenced and run is runs[-1] else "down"))
    return _Steps[CopyState]("believed" if _has_gap(timeline, node) else "down", changes)


def _has_gap(timeline: Timeline, name: str) -> bool:
    """Return whether some or all of the own events of a node or replica are missing, as after a rotation of files."""
    return name not in timeline.number or any(info.gap for info in timeline.trace.incarnations_of(name))

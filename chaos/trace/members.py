"""The allocations of a system under test, from `member` events, and the state of the links between them.

A fault names allocations, or agents that stand for all workloads of their nodes. `member_phase` resolves both to
allocations and returns an ordinary `Phase`, so that shapes, sentences and drawings work as they do for replicas.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection
from itertools import permutations

from msgspec.structs import replace

from chaos.trace.clients.writes import load_note
from chaos.trace.events import Event, Trace
from chaos.trace.faults import HEALTHY, fault_intervals
from chaos.trace.reachability import Phase
from cluster.faults.effects import LinkEffect, Pair
from cluster.trace_codes import NoteCode

MEMBERS_MAX = 64
"""The most allocations whose links are worked out. The work grows with the square of their number."""
DOWN_STATES = ("exited", "killed", "stopped", "no power")


def member_name(allocation: str) -> str:
    """Return an allocation's ID without its namespace, which for a system is only the ID of the run."""
    return allocation.rpartition("/")[2]


def target_name(trace: Trace, target: str) -> str:
    """Name a fault's target. One outside the system keeps its namespace, as a concurrent run has the same names."""
    namespaces = {allocation.partition("/")[0] for _, allocation in trace.derive(member_histories)}
    return target if namespaces and target.partition("/")[0] not in namespaces else member_name(target)


def member_restarts(trace: Trace) -> dict[Event, Event]:
    """Return the `member` events that first show a new process, each with the last event of the process before it."""
    restarts = {}
    for before, *later in trace.derive(member_histories).values():
        # The counters rise as soon as a restart is due, but a backoff or a fault can hold the process back.
        for after in (event for event in later if event.text("state") != "starting"):
            is_counted = any(before.get(name, 0) != after.get(name, 0) for name in ("attempt", "restarts"))
            if is_counted or (before.text("state") == "exited" and after.text("state") != "exited"):
                restarts[after] = before
            before = after
    return restarts


def member_starts(trace: Trace) -> dict[Event, Event]:
    """Return the node's own `run` event for each of the `member_restarts` that has one. Polling sees a start late."""
    starts: dict[str, list[Event]] = {}
    for event in trace.kind("run"):
        if event.text("do") == "start":
            starts.setdefault(event.text("allocation"), []).append(event)
    return {
        after: start
        for after, before in trace.derive(member_restarts).items()
        for start in starts.get(after.text("allocation"), ())
        if before.hlc < start.hlc < after.hlc
    }


def state_changes(trace: Trace) -> dict[tuple[str, str], list[Event]]:
    """Return the `member_histories` with the nodes' exits and starts, which polling sees late or not at all."""
    by_allocation: dict[str, list[Event]] = {}
    for event in trace.kind("run"):
        if event.text("do") in ("start", "exit"):
            by_allocation.setdefault(event.text("allocation"), []).append(event)
    exits = {event for event in trace.kind("run") if event.text("do") == "exit"}
    changes: dict[tuple[str, str], list[Event]] = {}
    for (run, allocation), polled in trace.derive(member_histories).items():
        kept = changes[run, allocation] = []
        for event in sorted([*polled, *by_allocation.get(allocation, ())], key=lambda event: event.hlc):
            is_same_attempt = bool(kept) and kept[-1].number("attempt") == event.number("attempt")
            follows_exit = is_same_attempt and kept[-1] in exits
            is_still_down = follows_exit and member_state(trace, event) in DOWN_STATES
            repeats_exit = is_still_down and event.k == "member"
            if (event.k == "member" or is_same_attempt) and not repeats_exit:
                kept.append(event)
    return changes


def member_state(trace: Trace, member: Event) -> str:
    """Return the state to show for one of the `state_changes`."""
    if member.k == "member":
        state = member.text("state")
    elif member.text("do") == "start":
        state = "running"
    else:
        reason = str(member.mapping("exit").get("reason"))
        state = reason if reason in ("killed", "stopped") else "exited"
    # A node reports even a fault's graceful stop as `killed`, and then lists the member as `starting`.
    if state in ("killed", "starting"):
        for fault in trace.derive(fault_intervals):
            is_hit = fault.touches(member.text("allocation")) and fault.overlaps(member.t, member.t)
            if is_hit and fault.is_power_cut:
                return "no power"
            if is_hit and fault.node_effect.is_down:
                return "stopped" if fault.node_effect.stopped else "killed"
    return state


def member_roles(member: Event) -> list[str]:
    """Return the roles in one of the `state_changes`. A process that has just started or exited has none."""
    return [str(role) for role in member.sequence("roles")] if member.k == "member" else []


def member_histories(trace: Trace) -> dict[tuple[str, str], list[Event]]:
    """Return the `member` events by run and allocation."""
    found: dict[tuple[str, str], list[Event]] = {}
    for event in trace.kind("member"):
        found.setdefault((event.text("run"), event.text("allocation")), []).append(event)
    return dict(sorted(found.items()))


def system_run(trace: Trace, run: str = "") -> str:
    """Return `run` if it watched allocations, and otherwise "". Without `run`, return the last run that did."""
    return next((event.text("run") for event in reversed(trace.kind("member")) if run in ("", event.text("run"))), "")


def observed_period_s(trace: Trace, run: str) -> tuple[float, float]:
    """Return the Unix times at which a run's clock started, and at which the removal of its system began."""
    started, ended = (load_note(trace, run, code) for code in (NoteCode.LOAD_STARTED, NoteCode.OBSERVATION_ENDED))
    return (started or trace.first).t, (ended or trace.events[-1]).t


def usual_holders(trace: Trace, run: str) -> Counter[str]:
    """Count the members that had each role just before the first fault. That tells a leader from a follower."""
    first_ms = next((fault.ms for fault in trace.kind("fault") if fault.text("id").startswith(f"{run}-")), 0)
    return Counter(role for member in run_members_at(trace, run, first_ms).values() for role in member_roles(member))


def members_at(trace: Trace, fault: Event, at_ms: int) -> dict[str, Event]:
    """Return `run_members_at` for a fault's run."""
    runs = (run for run, _ in trace.derive(member_histories) if fault.text("id").startswith(f"{run}-"))
    return run_members_at(trace, next(runs, ""), at_ms)


def run_members_at(trace: Trace, run: str, at_ms: int) -> dict[str, Event]:
    """Return the latest event of each member of a run, by ID. For a later member, return its first."""
    found: dict[str, Event] = {}
    for (own, allocation), events in trace.derive(member_histories).items():
        if own == run and len(found) < MEMBERS_MAX:
            found[allocation] = events[max(0, bisect_right(events, at_ms, key=lambda event: event.ms) - 1)]
    return found


def member_links(links: Collection[Pair], members: dict[str, Event]) -> list[Pair]:
    """Return the links between members that a fault's workload links cover."""
    covered = set(links)
    ends = {allocation: (allocation, event.text("node")) for allocation, event in members.items()}
    return [
        (source, target)
        for source, target in permutations(members, 2)
        if any((one, other) in covered for one in ends[source] for other in ends[target])
    ]


def member_phase(trace: Trace, phase: Phase) -> Phase:
    """Return a phase as the workloads saw it, with the members' names as `voters`.

    If a fault separates no two members, the ends of its links take their place.
    """
    faults = [fault for fault in phase.faults if fault.workload_links]
    links: dict[Pair, LinkEffect] = {}
    names: set[str] = set()
    for fault in faults:
        members = members_at(trace, fault.fault, phase.since_ms)
        pairs = member_links(fault.workload_links, members)
        names.update(members if pairs else (end for pair in fault.workload_links for end in pair))
        for source, target in pairs or fault.workload_links:
            pair = member_name(source), member_name(target)
            links[pair] = links.get(pair, HEALTHY).combined(fault.link_state)
    return replace(phase, voters=tuple(sorted(set(map(member_name, names)))), links=links, routes={})


def job_of(allocation: str) -> str:
    """Return the ``NAMESPACE/NAME`` of an allocation's job."""
    return allocation.rpartition(".")[0]

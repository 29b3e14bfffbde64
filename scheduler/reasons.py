"""Human-readable reasons: why a job is in its current state, which budgets block it, and why allocations were
replaced.
"""

from __future__ import annotations

from typing import Any, Final

from scheduler.engine.between import crosses
from scheduler.model import DISK_PRESSURE, LEAVING, ONCE, Exit, RestartPolicy
from scheduler.state.allocations import NONE, UNKNOWN_CODE
from scheduler.state.drains import staying
from scheduler.state.evicting import leaves
from scheduler.state.jobs import JobRecord
from scheduler.state.moving import limit_fault, may_ask
from scheduler.state.namespaces import over_quota
from scheduler.state.preempting import holding
from scheduler.state.state import State
from scheduler.state.views import counts as job_counts
from scheduler.state.views import to_end

NODES_NAMED: Final = 4
ENDS: Final = {DISK_PRESSURE: "free disk space on {}", LEAVING: "start the agent of {} again"}
"""How to clear each taint that an agent sets automatically, by key."""


def reason(
    state: State, job: JobRecord, row: int, nodes: dict[str, int], nearest: dict[str, Any] | None, now_ms: int,
    guarded: str = "", room: tuple[int, int] = (0, 0),
) -> str:  # fmt: skip
    """Summarise a job's scheduling state in one line.

    Args:
        state: The applied state.
        job: The job to describe.
        row: The newest attempt of the explained allocation, or -1.
        nodes: Node counts for that allocation: total, fitting, and by first failing filter.
        nearest: The node that comes closest to fitting, and the change it needs.
        now_ms: Unix milliseconds.
        blocking_budgets: A description of the disruption budgets that prevent preemption.
        gang_capacity: How many members of a gang fit at once: now, and on empty nodes.
    """
    books = state.books
    tally = job_counts(books, job)
    surplus = _surplus(state, job)
    stays = "".join(f"; {why}" for why in (staying(books, job), leaves(books, job, now_ms)) if why) + surplus
    kept = f"; {lost}{stays}" if (lost := unknown(state, job)) else stays
    if job.stopped:
        left = to_end(books, job)
        return (f"the job was stopped; {left} attempts have not exited yet" if left else "the job was stopped") + surplus
    if job.gang_failed:
        return "a member of the gang failed and will not be retried, so the other members were stopped"
    if not len(job.waiting):
        placed = "" if job.live == tally["running"] else f", {job.live} attempts are placed"
        live = f"{tally['running']} of {job.replicas} allocations run{placed}{kept}"
        ended = ", ".join(f"{tally[name]} {name}" for name in ("complete", "failed", "lost", "stopped") if tally[name])
        stopping = "; stopping allocations are placed again once their exit is reported" if tally["stopping"] else ""
        past = f"; ended: {ended}" if ended else ""
        return f"{_clock(state, job)}{live}{past}{stopping}{_last_exit(state, row)}"
    if not job.waiting.ready_count():
        wait_s = max(0, (job.waiting.next_due_ms() or now_ms) - now_ms) / 1000
        away = f"{tally['backing_off']} of {job.replicas} allocations back off, the next for {wait_s:.1f} s more"
        return f"{away}{_last_exit(state, row)}"
    fitting = nodes["fit"]
    others = f"{_outranked(state, job)}{_kept(state, job)}{_held_for_gang(state, job)}{stays}"
    waiting = f"{job.waiting.ready_count()} of {job.replicas} allocations wait{others}"
    held = f"; {guarded}" if guarded else ""
    if leaving := _room_made(state, job):
        return f"{waiting}; {leaving}"
    if reached := quota(state, job):
        return f"{waiting}; {reached['reason']}; {reached['change']}"
    if job.spec.gang and books.has_stopping_member(job):
        return f"{waiting}, all or none; they are placed together with the members that are still stopping"
    if excluded := state.excluded_nodes(job):
        names = ", ".join(books.nodes.names[slot] for slot in excluded[:NODES_NAMED])
        return f"{waiting}; the job keeps failing on {names}, so it waits for capacity on another node"
    if 0 < room[1] < job.waiting.ready_count():
        return f"{waiting}, all or none; even if nothing else ran, the nodes would have room for {room[1]} at once"
    if fitting and job.spec.gang:
        one = f"{waiting}, all or none; {fitting} of {nodes['nodes']} nodes have room for one"
        if room[0] < job.waiting.ready_count():
            return f"{one}, and together for {room[0]}{held}"
        if crosses(job.spec.rules):
            return f"{one}, and together for all, unless its rules allow fewer at once{held}"
        then = "once no member is in backoff" if job.waiting.backing_off() else "so the next plan places them"
        return f"{one}, and together for all, {then}"
    if fitting:
        return f"{waiting}; {fitting} of {nodes['nodes']} nodes fit, so the next plan places one"
    near = f"; nearest is {nearest['node']}: {nearest['change']}" if nearest else ""
    return f"{waiting}; 0 of {nodes['nodes']} nodes fit: {words(nodes)}{near}{held}{_not_moved(state, job, now_ms)}"


def quota(state: State, job: JobRecord) -> dict[str, Any] | None:
    """Return the quota that blocks the next allocation, or all pending members of a gang, if any."""
    count = job.waiting.ready_count() if job.spec.gang else min(1, job.waiting.ready_count())
    return over_quota(state.books.namespaces, job.namespace, job.takes, count) if count else None


def _clock(state: State, job: JobRecord) -> str:
    """Describe the schedule that an idle periodic job is waiting for."""
    cron = job.spec.cron
    idle = cron != ONCE and not to_end(state.books, job)
    return f"waiting for its next run, {cron.schedule} ({cron.zone}); " if idle else ""


def _kept(state: State, job: JobRecord) -> str:
    """Describe a reservation that affects this job."""
    kept = state.books.reservations.standing()
    if kept is None or kept[0].spec.priority < job.spec.priority:
        return ""
    nodes = list(dict.fromkeys(state.books.nodes.names[seat.slot] for seat in kept[1].seats))
    shown = ", ".join(nodes[:NODES_NAMED]) + (", …" if len(nodes) > NODES_NAMED else "")
    return f"; {shown} reserved for {'it' if kept[0] is job else kept[0].id + ', which has waited longer'}"


def _held_for_gang(state: State, job: JobRecord) -> str:
    """Describe capacity that looks free but is held for another job's gang member."""
    for holder, each in holding(state.books):
        if each.held and holder is not job:
            return f"; capacity on {state.books.nodes.names[each.slot]} is held for {holder.allocation(each.ordinal)}"
    return ""


def _room_made(state: State, job: JobRecord) -> str:
    """Describe the preemptions or migrations that are freeing capacity for this job."""
    books, names = state.books, state.books.nodes.names
    kept = [each for holder, each in holding(books) if holder is job and each.ordinal in job.waiting]
    if all(each.held for each in kept):
        return ""
    for move in books.moves.all()[-1:]:
        if any((job.allocation(each.ordinal), each.slot) == (move.helped, move.source) for each in kept):
            return f"another allocation is migrating from {names[move.source]} to {names[move.target]} to free GPUs"
        if any((job.number, each.ordinal, each.slot) == (move.job, move.ordinal, move.target) for each in kept):
            return f"capacity is reserved on {names[move.target]}"
    nodes = [names[each.slot] for each in kept]
    shown = ", ".join(nodes[:NODES_NAMED]) + (", …" if len(nodes) > NODES_NAMED else "")
    return f"lower-priority allocations are being preempted for {len(nodes)} ({shown})"


def _not_moved(state: State, job: JobRecord, now_ms: int) -> str:
    """Describe the limit that prevents a migration for this job."""
    limit = limit_fault(state.books, now_ms) if may_ask(state.books, job) else None
    return "" if limit is None else f"; no migration is possible now: {limit[1]}"


def _outranked(state: State, job: JobRecord) -> str:
    """Describe the higher-priority allocations that are queued ahead of this job."""
    jobs = state.books.jobs
    others = [jobs.by_id[name] for name in jobs.waiting]
    before = sum(other.waiting.ready_count() for other in others if other.spec.priority > job.spec.priority)
    return f" with priority {job.spec.priority}, after {before} of higher priority" if before else ""


def unknown(state: State, job: JobRecord) -> str:
    """Describe the allocations on lost nodes that are not replaced, or return "" if there are none."""
    attempts = state.books.attempts
    rows = job.newest[: job.replicas]
    rows = rows[rows != NONE]
    unknown = rows[attempts.states(rows) == UNKNOWN_CODE].tolist()
    kept = [row for row in unknown if not attempts.fence[row] and not attempts.replaceable[row]]
    nodes = sorted(dict.fromkeys(state.books.nodes.entries[attempts.node[row]].node for row in kept))
    if not kept:
        return ""
    shown = ", ".join(nodes[:NODES_NAMED]) + (", …" if len(nodes) > NODES_NAMED else "")
    where = "its node is lost" if len(nodes) == 1 else "their nodes are lost"
    return f"{len(kept)} unknown, not replaced: {where}; on_disconnect keep ({shown})"


def _surplus(state: State, job: JobRecord) -> str:
    """Describe the job's `replace` attempts on lost nodes, or return "" if there are none."""
    attempts = state.books.attempts
    rows = [row for row in attempts.abandoned(job.newest) if not attempts.fence[row]]
    if not rows:
        return ""
    nodes = sorted(dict.fromkeys(state.books.nodes.names[attempts.node[row]] for row in rows))
    shown = ", ".join(nodes[:NODES_NAMED]) + (", …" if len(nodes) > NODES_NAMED else "")
    text = f"; {len(rows)} may still be running on lost nodes ({shown})"
    if stopping := sum(attempts.stop_index[row] > 0 for row in rows):
        return f"{text}, {stopping} will be stopped on reconnect"
    return f"{text}, not replaced: restartPolicy Never" if job.policy is RestartPolicy.NEVER else text


def _last_exit(state: State, row: int) -> str:
    end = state.books.attempts.exits.get(row)
    if end is None:
        return ""
    return f"; the last attempt ended: {ending(end)}, {state.books.attempts.failures[row]} failures so far"


def ending(end: Exit) -> str:
    """Describe how a workload exited."""
    signal = end.detail if end.signal is None else f"signal {end.signal}"
    how = signal if end.code is None else f"code {end.code}"
    return f"{end.reason} ({how})" if how else end.reason


def words(nodes: dict[str, int]) -> str:
    """Describe how many nodes fail each filter."""
    failing = {name: count for name, count in nodes.items() if name not in ("nodes", "fit")}
    listed = ", ".join(f"{count} fail {name}" for name, count in failing.items() if count)
    return listed or "no node is registered"

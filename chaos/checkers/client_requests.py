"""Checkers for client requests: acknowledged writes are durable, retries are idempotent, histories linearizable."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from math import inf

from chaos.checkers.base import ORDER_TOLERANCE_S, Finding, Verdict
from chaos.history.linearizability import check
from chaos.history.models.jobs import Job
from chaos.history.models.locks import Lock
from chaos.history.operations import job_history, lock_history
from chaos.trace.events import FLUSH_MS, Event, IncarnationInfo, Trace
from chaos.trace.faults import replica_clock_drifted
from chaos.trace.raft_state import AppliedRanges, snapshot_installs
from chaos.trace.reachability import phase_at
from scheduler.model.provisional import is_provisional

WRITES = ("submit", "stop")

EFFECTIVE_OUTCOMES = ("created", "replaced", "stopped")

DEDUP_WINDOW = 64
"""Number of request IDs per job that the scheduler remembers for deduplication."""
STATE_DEPENDENT_ERRORS = ("version-conflict", "over-quota", "over-limit", "deadline-infeasible")
"""Errors that depend on the job's state, which the original request may itself have changed."""

STEPS_MAX = 200_000


def acknowledged_writes(trace: Trace) -> list[Event]:
    """Return the first `ok` event of every write request, in order."""
    found: dict[tuple[str, str], Event] = {}
    for event in trace.kind("op"):
        if event.get("ph") == "ok" and event.get("op") in WRITES and acknowledged_index(event) > 0:
            found.setdefault((event.text("key"), event.text("id")), event)
    return list(found.values())


def acknowledged_index(event: Event) -> int:
    """Return the log index in a response, or -1 if it has none. A provisional response has none."""
    index = event.mapping("value").get("index")
    return index if isinstance(index, int) and not is_provisional(index) else -1


class _Applied:
    """The applied job events by index, and the highest index that each incarnation applied."""

    def __init__(self, trace: Trace) -> None:
        self.jobs: dict[int, list[Event]] = {}
        self.reached: dict[tuple[str, str], int] = {}
        self.merges = {event.number("index") for event in trace.kind("merge")}
        self._installs = snapshot_installs(trace)
        self._ranges = trace.derive(AppliedRanges)
        for event in trace.kind("job"):
            if event.text("do") != "collect":  # a submission may collect other jobs to make room
                self.jobs.setdefault(event.number("index"), []).append(event)
        for event in trace.kind("apply", "job", "place", "node"):
            if event.n in trace.voters:
                incarnation, index = (event.n, event.inc), event.number("index")
                # More events may follow at the same index, so only the lower indexes are known to be complete.
                self.reached[incarnation] = max(
                    self.reached.get(incarnation, 0), index if event.k == "apply" else index - 1
                )

    def skipped(self, incarnation: tuple[str, str], index: int) -> bool:
        """Return whether the incarnation installed a snapshot instead of applying `index`."""
        snapshots = self._installs.get(incarnation, [])
        is_in_snapshot = any(event.number("index") >= index for event in snapshots)
        return is_in_snapshot and not self._ranges.applied_by(incarnation, index)


def no_acknowledged_placement_lost(trace: Trace) -> Finding:
    """Check that every acknowledged write is committed, and applied by every replica that reached its index."""
    verdict = Verdict("no-acknowledged-placement-lost")
    if not trace.voters:
        return verdict.finding("the trace has no replica events")
    applied = _Applied(trace)
    commits = _Commits(trace)
    for response in acknowledged_writes(trace):
        undecided = verdict.undecided
        _check_commit(verdict, trace, commits, response)
        _check_applied(verdict, trace, applied, response)
        verdict.checked += verdict.undecided == undecided  # a write counts only if both checks could decide
    return verdict.finding("no acknowledged submit or stop in the trace")


def lost_writes(trace: Trace) -> list[Event]:
    """Return the acknowledged writes that were definitely lost."""
    applied, commits, lost = _Applied(trace), _Commits(trace), []
    for response in acknowledged_writes(trace) if trace.voters else ():
        verdict = Verdict("one")
        _check_commit(verdict, trace, commits, response)
        _check_applied(verdict, trace, applied, response)
        if verdict.violations:
            lost.append(response)
    return lost


class _Commits:
    """The first commit event for each acknowledged index."""

    def __init__(self, trace: Trace) -> None:
        self._seen: dict[int, Event] = {}
        initial_members = [
            name for meta in trace.kind("meta") for name in meta.sequence("nodes") if isinstance(name, str)
        ]
        self.all_complete = all(trace.is_complete(replica) for replica in {*trace.voters, *initial_members})
        """Whether every replica's trace is complete, so that the first traced commit really was the first."""
        self.untraced = sorted(name for name in set(initial_members) if not trace.incarnations_of(name))
        """Replicas whose trace files are missing."""
        uncommitted = sorted({acknowledged_index(response) for response in acknowledged_writes(trace)})
        for event in trace.kind("commit"):
            covered = slice(
                bisect_left(uncommitted, event.number("first")), bisect_right(uncommitted, event.number("index"))
            )
            self._seen.update(dict.fromkeys(uncommitted[covered], event))
            del uncommitted[covered]

    def first(self, index: int) -> Event | None:
        """Return the first commit that covers `index`."""
        return self._seen.get(index)


def _check_commit(verdict: Verdict, trace: Trace, commits: _Commits, response: Event) -> None:
    """Check that some replica committed the index of an acknowledged write before the response."""
    index = acknowledged_index(response)
    commit = commits.first(index)
    if commit is not None:
        if commit.t > response.t + ORDER_TOLERANCE_S and commits.all_complete:
            verdict.violated(
                f"{response.text('id')} was acknowledged before index {index} was committed", response, commit
            )
        elif commit.ms > response.ms + FLUSH_MS:
            verdict.unknown(f"the commit of {index} was traced after its response; an earlier one may be missing")
        return
    incomplete = commits.untraced + [
        voter for voter in trace.voters if _trace_may_be_incomplete(trace, voter, response)
    ]
    text = f"{response.text('id')} was acknowledged at index {index}, which no replica ever committed"
    if incomplete:
        verdict.unknown(f"{text}; the trace of {', '.join(incomplete)} may be incomplete")
    else:
        verdict.violated(text, response)


def _trace_may_be_incomplete(trace: Trace, voter: str, response: Event) -> bool:
    """Return whether the voter's trace may be missing events from just before the response."""
    incarnations = [info for info in trace.incarnations_of(voter) if info.first_hlc <= response.hlc]
    return any(_may_miss_commit(info, response) for info in incarnations[-2:])


def _may_miss_commit(info: IncarnationInfo, response: Event) -> bool:
    if info.gap:
        return True
    if info.last_hlc >= response.hlc:
        return False  # it flushed later events, so the earlier ones are present
    return info.may_have_lost(response.hlc)


def _check_applied(verdict: Verdict, trace: Trace, applied: _Applied, response: Event) -> None:
    """Check that every replica that reached the index of an acknowledged write applied that write there."""
    index, request = acknowledged_index(response), response.text("id")
    holders: list[str] = []
    events = applied.jobs.get(index, [])
    if index in applied.merges:  # one merge applies many requests
        events = [event for event in events if event.text("request_id") == request] or events
    for event in events:
        if event.text("request_id") == request:
            if event.n not in holders:
                holders.append(event.n)
        else:
            verdict.violated(
                f"{request} was acknowledged at index {index}, but {event.n} applied {event.text('request_id')} there",
                response,
                event,
            )
    for incarnation, reached in applied.reached.items():
        if reached < index or trace.incarnations[incarnation].gap or applied.skipped(incarnation, index):
            continue
        if not any((e.n, e.inc) == incarnation for e in applied.jobs.get(index, [])):
            witness = _witness(trace, incarnation, index)
            verdict.violated(
                f"{incarnation[0]} applied past index {index} without the acknowledged {request}", response, *witness
            )
    # An observer counts as a holder, because it applies only what a majority of the voters has stored.
    if 2 * len(holders) <= len(phase_at(trace, response.ms).voters):
        verdict.unknown(f"{request} at index {index} was only seen applied on {', '.join(holders) or 'no replica'}")


def _witness(trace: Trace, incarnation: tuple[str, str], index: int) -> list[Event]:
    """Return the event in which an incarnation applied `index`, as a list that is empty if there is none."""
    for event in trace.kind("apply"):
        if (event.n, event.inc) == incarnation and event.number("first") <= index <= event.number("index"):
            return [event]
    return []


def one_effect_per_request(trace: Trace) -> Finding:
    """Check that a request ID changes the state at most once, until its job is garbage collected."""
    verdict = Verdict("one-effect-per-request")
    effects: dict[tuple[str, str, int], Event] = {}
    collected: dict[str, set[int]] = {}
    for event in trace.kind("job"):
        if event.get("do") == "collect":
            collected.setdefault(event.text("job"), set()).add(event.number("index"))
    for event in trace.kind("job"):
        if event.get("outcome") not in EFFECTIVE_OUTCOMES:
            continue
        verdict.checked += 1
        # Garbage collection forgets request IDs, so an ID may take effect once more after each collection.
        collections = sum(index < event.number("index") for index in collected.get(event.text("job"), ()))
        first = effects.setdefault((event.text("job"), event.text("request_id"), collections), event)
        if first.number("index") != event.number("index"):
            verdict.violated(
                f"request {event.text('request_id')} changed {event.text('job')} at index {first.number('index')} "
                f"and again at {event.number('index')}",
                first,
                event,
            )
    return verdict.finding("no job was changed")


def rejected_without_effect(trace: Trace) -> Finding:
    """Check that a rejected request has no effect, and that a submission places only a job that it creates.

    A request counts as rejected if every try of it was rejected as not applied.
    """
    verdict = Verdict("rejected-without-effect")
    attempts = _request_tries(trace)
    seen: set[tuple[str, str]] = set()
    for event in trace.kind("job"):
        request = (event.text("job"), event.text("request_id"))
        if event.get("outcome") not in EFFECTIVE_OUTCOMES or request in seen:
            continue
        seen.add(request)
        before = [attempt for attempt in attempts.get(request, ()) if attempt[0].t <= event.t + ORDER_TOLERANCE_S]
        verdict.checked += len(before)
        rejections = [end for _, end in before if end is not None and end.get("ph") == "fail"]
        if before and len(rejections) == len(before):
            text = f"{request[1]} was rejected ({rejections[-1].text('code')}), but changed {request[0]}"
            verdict.violated(f"{text} at index {event.number('index')}", rejections[-1], event)
    _check_planned_submissions(verdict, trace)
    return verdict.finding("no client traced a write request")


def _check_planned_submissions(verdict: Verdict, trace: Trace) -> None:
    created = {
        (event.text("job"), event.number("index")) for event in trace.kind("job") if event.get("outcome") == "created"
    }
    for event in trace.kind("place"):
        if not event.get("at_submission"):
            continue
        verdict.checked += 1
        job, index = event.text("job"), event.number("index")
        if (job, index) in created:
            continue
        text = f"the submission at index {index} placed {event.text('allocation')}, but did not create {job}"
        if trace.incarnations[event.n, event.inc].gap:
            verdict.unknown(f"{text}; the trace of {event.n} is incomplete")
        else:
            verdict.violated(text, event)


def idempotent_retry(trace: Trace) -> Finding:
    """Check that retrying an applied request returns the original result, until its job is garbage collected."""
    verdict = Verdict("idempotent-retry")
    collected_s: dict[str, float] = {}
    done: dict[tuple[str, str], Event] = {}
    for event in trace.kind("job"):
        if event.get("do") == "collect":
            collected_s.setdefault(event.text("job"), event.t)
        elif event.text("request_id"):
            done.setdefault((event.text("job"), event.text("request_id")), event)
    requests = Counter(job for job, _ in done)
    attempts = _request_tries(trace)
    for request, effect in done.items():
        if requests[request[0]] > DEDUP_WINDOW:
            continue  # the scheduler may have forgotten the request ID
        for invocation, response in attempts.get(request, ()):
            if response is None or response.t >= collected_s.get(request[0], inf):
                continue
            verdict.checked += 1
            index, code = acknowledged_index(response), response.text("code")
            if response.get("ph") == "ok" and 0 < index != effect.number("index"):
                outcome = f"acknowledged with index {index}"
            elif (
                response.get("ph") == "fail"
                and code in STATE_DEPENDENT_ERRORS
                and invocation.t > effect.t + ORDER_TOLERANCE_S
            ):
                outcome = f"rejected ({code})"
            else:
                continue
            text = f"{request[1]} took effect at index {effect.number('index')}, but its retry was {outcome}"
            verdict.violated(text, effect, response)
    return verdict.finding("no request that changed a job got a response")


def _request_tries(trace: Trace) -> dict[tuple[str, str], list[tuple[Event, Event | None]]]:
    """Return the client-side (invocation, response) of each try, by (job, request ID)."""
    found: dict[tuple[str, str], list[tuple[Event, Event | None]]] = {}
    for event in trace.kind("op"):
        if event.get("op") not in WRITES or event.n in trace.voters:
            continue
        tries = found.setdefault((event.text("key"), event.text("id")), [])
        if event.get("ph") == "invoke":
            tries.append((event, None))
        elif tries and tries[-1][1] is None:
            tries[-1] = (tries[-1][0], event)
    return found


def linearizable(trace: Trace) -> Finding:
    """Check that the operations on each job are linearizable."""
    verdict = Verdict("linearizable")
    events = {event.ref: event for event in trace.kind("op")}
    for outcome in check(job_history(trace), Job(), STEPS_MAX):
        if outcome.ok is None:
            verdict.give_up(f"the linearizability search on {outcome.key} gave up after {outcome.steps} steps")
            continue
        verdict.checked += outcome.operations
        if outcome.ok is False:
            stuck = " or ".join(f"{o.input} → version {o.output[0]} at {o.output[1]}" for o in outcome.stuck[:3])
            evidence = [events[o.ref] for o in (*outcome.stuck, *outcome.after) if o.ref in events]
            verdict.violated(f"no order of the operations on {outcome.key} gives {stuck}", *evidence)
    return verdict.finding("no job operation completed")


def locks_linearizable(trace: Trace) -> Finding:
    """Check that the operations on each lock are linearizable."""
    verdict = Verdict("locks-linearizable")
    events = {event.ref: event for event in trace.kind("op")}
    for outcome in check(lock_history(trace), Lock(), STEPS_MAX):
        if outcome.ok is None:
            verdict.give_up(f"the linearizability search on {outcome.key} gave up after {outcome.steps} steps")
            continue
        verdict.checked += outcome.operations
        if outcome.ok is False:
            stuck = " or ".join(f"{o.input} → {o.output}" for o in outcome.stuck[:3])
            evidence = [events[o.ref] for o in (*outcome.stuck, *outcome.after) if o.ref in events]
            text = f"no order of the operations on {outcome.key} gives {stuck}"
            times = [event.t for event in evidence] or [0.0]
            if replica_clock_drifted(trace, min(times), max(times)):
                verdict.retract(text, outcome.operations)
            else:
                verdict.violated(text, *evidence)
    return verdict.finding("no lock operation completed")

"""Checkers for available mode: what a replica may do without a quorum, and how its edits are merged.

`capacity`, `capacity-on-nodes`, `placeable` and `no-unrequested-stop` cover provisional attempts as well.
"""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.provisional import edit_decisions, fork_events, is_provisional_ack
from chaos.trace.raft_state import AppliedRanges, configuration_of
from cluster.trace_codes import NoteCode
from scheduler.model.provisional import origin_replica

EDITS = ("submit", "scale", "stop")


def edit_decided_once(trace: Trace) -> Finding:
    """Check that a provisionally acknowledged edit is decided exactly once, unless its replica loses its disk."""
    verdict = Verdict("edit-decided-once")
    decided: dict[tuple[str, int], Event] = {}
    for event in trace.derive(edit_decisions):
        verdict.checked += 1
        first = decided.setdefault((event.text("origin"), event.number("edit")), event)
        if first is not event:
            text = f"{_describe(event)} was decided at index {first.number('index')}"
            verdict.violated(f"{text} and again at {event.number('index')}", first, event)
    requests = {
        (decision.text("job"), decision.text("request_id"), decision.number("edit")) for decision in decided.values()
    }
    for event in fork_events(trace, "edit"):  # traced just before the response, which not every client traces
        if (event.text("job"), event.text("request_id"), event.number("edit")) not in requests:
            _check_undecided(verdict, trace, event, event.n, event.text("request_id"))
    for event in filter(is_provisional_ack, trace.kind("op")):
        request = (event.text("key"), event.text("id"), event.mapping("value")["index"])
        if event.text("op") in EDITS and request not in requests:
            _check_undecided(verdict, trace, event, event.text("replica"), event.text("id"))
    return verdict.finding("no provisional edit was merged")


def _check_undecided(verdict: Verdict, trace: Trace, response: Event, replica: str, request: str) -> None:
    """Judge an edit that `replica` acknowledged provisionally, but for which the trace has no decision.

    That is a violation once the decision is due: the replica has merged since, or the run has converged. Until the
    merge, the edit exists only in that replica's journal, so it may be lost with the disk or with the membership.
    """
    merges = [merge for merge in fork_events(trace, "merged") if merge.n == replica and merge.t > response.t]
    convergence = [note for note in trace.kind("note") if note.text("code") == NoteCode.SETTLED]
    deadlines = [*merges, *convergence]
    stores = [store for store in trace.kind("store") if store.n == replica]
    text = f"{replica} acknowledged {request} provisionally"
    if not deadlines or not stores:
        verdict.unknown(f"{text}, and the trace ends before the merge")
    elif _lost_journal(trace, replica, stores, after_s=response.t):
        verdict.unknown(f"{text}, and then lost its disk")
    elif not merges and _was_removed_unawares(trace, replica, request, response):
        verdict.unknown(f"{text}, and was removed from the cluster before the merge")
    elif any(info.gap for info in trace.incarnations_of(replica)):
        verdict.unknown(f"the trace of {replica} has gaps")
    else:
        verdict.checked += 1
        verdict.violated(f"{text}, but no merge decided it", response, deadlines[0])


def _lost_journal(trace: Trace, replica: str, stores: list[Event], *, after_s: float) -> bool:
    """Return whether a replica later started on an empty disk, which shows as a new ID in its `store` events."""
    old_id = next((store.text("id") for store in reversed(stores) if store.t <= after_s), None)
    has_new_store = any(store.t > after_s and store.text("id") != old_id for store in stores)
    # A damaged log is replaced too, but the journal beside it survives.
    was_corrupted = any(fault.action.flip_bit and fault.touches(replica) for fault in trace.derive(fault_intervals))
    return has_new_store and not was_corrupted


def _was_removed_unawares(trace: Trace, replica: str, request: str, response: Event) -> bool:
    """Return whether a replica has left the cluster, but may not have known that when its fork took the request."""
    forks = [event.t for event in fork_events(trace, "fork") if event.n == replica and event.t <= response.t]
    # The response is too late to judge by: the removal may arrive while the journal is being written.
    # Only a client knows its first try, so without a traced client the start of the fork is all that is known.
    invocations = (op for op in trace.kind("op") if op.get("id") == request and op.get("ph") == "invoke")
    tries = [op.t for op in invocations if op.t <= response.t and not op.text("client").startswith("api-")]
    earliest_s = max([*forks, min(tries, default=0.0)])
    configurations = list(filter(None, map(configuration_of, trace.kind("note"))))
    known = [config for config in configurations if config.event.n == replica and config.event.t <= earliest_s]
    if not known or replica not in (*known[-1].all_voters, *known[-1].learners):
        return False
    newest = max(configurations, key=lambda config: config.index)
    return replica not in (*newest.all_voters, *newest.learners)


def _describe(decision: Event) -> str:
    replica = origin_replica(decision.text("origin"))
    return f"the provisional {decision.text('action')} of {decision.text('job')} on {replica}"


def _job_changes(trace: Trace) -> dict[str, list[Event]]:
    """Return the `job` events of each job in log order, each as first applied by any replica."""
    found: dict[str, dict[tuple[int, str], Event]] = {}
    for event in trace.kind("job"):
        found.setdefault(event.text("job"), {}).setdefault((event.number("index"), event.text("request_id")), event)
    return {job: sorted(events.values(), key=lambda change: change.number("index")) for job, events in found.items()}


def _rivals(trace: Trace) -> Iterator[tuple[Event, list[Event], list[Event]]]:
    """Yield each decision, with the committed edits and the applied edits of other forks that its fork had not seen.

    These rivals are concurrent with the decided edit, so the merge had to choose between them and the edit.

    A fork has seen everything up to its base, the log index from which it started. A client may also retry a submission
    elsewhere, so that it reaches the log by another way and the merge finds a duplicate. The fork's later edits then
    follow that submission, so its base moves up. An automatic rollback counts as a committed edit.
    """
    decisions, changes = trace.derive(edit_decisions), trace.derive(_job_changes)
    merge_indexes = {decision.number("index") for decision in decisions}
    rollbacks = [event for event in trace.kind("roll") if event.has("back_to")]
    duplicate_index: dict[tuple[str, str, int], int] = {}  # by fork, where the log has its newest duplicate
    duplicate_requests: dict[tuple[str, str, int], set[str]] = {}  # by fork, the request IDs of its duplicates
    applied: dict[str, list[Event]] = {}  # by job, the provisional edits that were applied so far
    for decision in decisions:
        job, origin, index = decision.text("job"), decision.text("origin"), decision.number("index")
        fork = (job, origin, decision.number("base"))
        earlier = _without_forgotten([change for change in changes.get(job, ()) if change.number("index") < index])
        if decision.text("do") == "duplicate" and decision.text("action") == "submit":
            request = decision.text("request_id")
            logged_at = [change.number("index") for change in earlier if change.text("request_id") == request]
            duplicate_index[fork] = max([duplicate_index.get(fork, 0), *logged_at])
            duplicate_requests.setdefault(fork, set()).add(request)
        base = max(decision.number("base"), duplicate_index.get(fork, 0))

        unseen = [change for change in earlier if change.number("index") > base]
        committed = [change for change in unseen if _is_committed_edit(change, merge_indexes)]
        committed += [roll for roll in rollbacks if roll.text("job") == job and base < roll.number("index") < index]
        provisional = _unseen_fork_edits(decision, applied.get(job, []), base, duplicate_requests.get(fork, set()))
        yield decision, committed, provisional
        if decision.text("do") == "applied":
            applied.setdefault(job, []).append(decision)


def _is_committed_edit(change: Event, merge_indexes: set[int]) -> bool:
    """Return whether a `job` event is a real edit, and was made with a quorum rather than merged from a fork."""
    is_edit = change.text("do") != "collect" and change.text("outcome") != "unchanged"
    return is_edit and change.number("index") not in merge_indexes


def _unseen_fork_edits(decision: Event, applied: list[Event], base: int, duplicate_requests: set[str]) -> list[Event]:
    """Return the applied edits of other forks that the decision's fork had not seen. See `_rivals` for `base`."""
    others = [edit for edit in applied if edit.text("origin") != decision.text("origin")]
    shared = [position for position, edit in enumerate(others) if edit.text("request_id") in duplicate_requests]
    has_base_moved = base > decision.number("base")
    if has_base_moved and shared and others[shared[-1]].number("index") == base:
        # One merge applies many edits at one index, so only the position tells which followed the shared submission.
        return others[shared[-1] + 1 :]
    return [edit for edit in others if edit.number("index") > base]


def _without_forgotten(changes: list[Event]) -> list[Event]:
    """Drop the changes of jobs that were collected without ever being available. A fork cannot have edited those."""
    first = 0
    for position, change in enumerate(changes):
        if change.get("available"):
            break
        if change.text("do") == "collect":
            first = position + 1
    return changes[first:]


def committed_edit_wins(trace: Trace) -> Finding:
    """Check that a provisional edit never overrides a concurrent committed one, so a stopped job does not revive."""
    verdict = Verdict("committed-edit-wins")
    for decision, committed, _ in _rivals(trace):
        verdict.checked += bool(committed)
        if committed and decision.text("do") == "applied":
            action = committed[-1].text("do") or "rollback"
            what = f"the {action} that was committed at index {committed[-1].number('index')}"
            verdict.violated(f"{_describe(decision)} overrode {what}", committed[-1], decision)
    return verdict.finding("no provisional edit was concurrent with a committed one")


def later_edit_wins(trace: Trace) -> Finding:
    """Check that of two concurrent provisional edits, the one with the later hybrid logical clock wins."""
    verdict = Verdict("later-edit-wins")
    duplicates = (edit for edit in trace.derive(edit_decisions) if edit.text("do") == "duplicate")
    known = {(edit.text("origin"), edit.text("job"), edit.text("request_id")): _clock(edit) for edit in duplicates}

    def follows(later: Event, edit: Event) -> bool:
        """Return whether the fork of `later` had accepted the request of `edit` before `later`.

        A request that was retried on two forks has two clocks, and precedes the later edits of both.
        """
        clock = known.get((later.text("origin"), edit.text("job"), edit.text("request_id")))
        return clock is not None and clock < _clock(later)

    for decision, committed, others in _rivals(trace):
        if committed or not others or decision.text("do") not in ("applied", "conflict"):
            continue
        verdict.checked += 1
        # An edit that another one has superseded is no rival, whatever its clock says.
        standing = [
            edit for at, edit in enumerate(others) if not any(follows(later, edit) for later in others[at + 1 :])
        ]
        latest = max(standing, key=_clock)
        if decision.text("do") == "applied" and _clock(latest) > _clock(decision):
            verdict.violated(f"{_describe(decision)} overrode {_describe(latest)}, which was later", latest, decision)
        elif decision.text("do") == "conflict" and _clock(latest) < _clock(decision):
            if not _is_covered(trace, decision):
                verdict.retract("a committed edit may be missing from the trace")
            else:
                verdict.violated(f"{_describe(decision)} lost, although it was the latest", latest, decision)
    return verdict.finding("no two provisional edits were concurrent")


def _clock(decision: Event) -> tuple[int, str]:
    return decision.number("edit_hlc"), decision.text("origin")


def _is_covered(trace: Trace, decision: Event) -> bool:
    """Return whether the trace has every entry between a fork's base and its merge."""
    applied = trace.derive(AppliedRanges)
    return all(map(applied.applied_by_any, range(max(decision.number("base"), 0) + 1, decision.number("index"))))


def revoked_edit_rejected(trace: Trace) -> Finding:
    """Check that a provisional edit is not applied if its token was revoked before the merge."""
    verdict = Verdict("revoked-edit-rejected")
    revoked = {str(token): event for event in trace.kind("token") for token in event.sequence("revoked")}
    tokens = {
        (edit.text("origin"), edit.number("edit")): edit.sequence("tokens") for edit in fork_events(trace, "edit")
    }
    for decision in trace.derive(edit_decisions):
        for token in map(str, tokens.get((decision.text("origin"), decision.number("edit")), ())):
            if token in revoked and revoked[token].number("index") < decision.number("index"):
                verdict.checked += 1
                if decision.text("do") == "applied":
                    text = f"{_describe(decision)} was applied, although token {token} had been revoked"
                    verdict.violated(text, revoked[token], decision)
    return verdict.finding("no provisional edit had a revoked token")


def fork_only_available(trace: Trace) -> Finding:
    """Check that a replica without a quorum never edits, places, stops or answers for a strong job.

    A job counts as strong if it was at the fork's base.
    """
    verdict = Verdict("fork-only-available")
    changes, bases = trace.derive(_job_changes), dict[str, int]()
    for event in trace.kind("provisional", "op"):
        if event.k == "provisional" and event.text("do") == "fork":
            bases[event.n] = event.number("base")
        if event.k == "op" and event.text("replica") in bases and is_provisional_ack(event):
            job, base, did = event.text("key"), bases[event.text("replica")], f"answered a {event.text('op')} of"
        elif event.k == "provisional" and event.text("do") in ("edit", "place"):
            job, base, did = event.text("job"), event.number("base"), "edited" if event.has("edit") else "placed"
        elif event.k == "provisional" and event.text("do") == "stop" and event.text("replica") in bases:
            job, base, did = event.text("allocation").rpartition(".")[0], bases[event.text("replica")], "stopped"
        else:
            continue
        verdict.checked += 1
        # The fork knows only the log up to its base. A job that was collected by then has left its name free.
        known = [change for change in changes.get(job, ()) if change.number("index") <= base][-1:]
        was_strong = any(change.text("do") != "collect" and not change.get("available") for change in known)
        if was_strong or (event.k == "provisional" and event.get("available") is False):
            verdict.violated(
                f"{event.text('replica') or event.n} {did} the strong job {job} without a quorum", *known, event
            )
    return verdict.finding("no replica worked without a quorum")

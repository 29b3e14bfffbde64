"""Follow a write from its client into the logs of the replicas, and to its commit or to what overwrote it."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise

from chaos.report.follow.life import Life, Step, life_of, moment_of, short
from chaos.trace.clients.writes import WRITES
from chaos.trace.events import Event, Trace
from chaos.trace.placements import first_applied
from chaos.trace.provisional import is_provisional_ack, merge_decisions
from chaos.trace.sentence import join_names

NOT_IN_A_LOG = "the trace does not show it in any log"
_WITHOUT_EFFECT = "its entry was committed, but changed no job"
"""The fate of an entry without a `job` event. Whether a write is valid is only decided when it is applied."""
_ONLY_COMMITTED = "its entry was committed, but the trace ends before it was applied"
_DECISIONS = {
    "applied": "applied it",
    "duplicate": "found it committed already",
    "unchanged": "found the same change in force",
    "conflict": "discarded it in a conflict",
    "rejected": "rejected it",
}


class WriteFollower:
    """Indexes a trace by request ID and by replica. Get it with ``trace.derive(WriteFollower)``."""

    def __init__(self, trace: Trace) -> None:
        self._voters = trace.voters
        self._by_request: dict[str, list[Event]] = {}
        requests = [event for event in trace.kind("op") if event.text("op") in WRITES]
        for event in (*requests, *trace.kind("proposal")):
            self._by_request.setdefault(event.text("id"), []).append(event)
        applied = first_applied(trace.kind("job"), "job")
        for event in (*applied, *trace.kind("provisional"), *trace.derive(merge_decisions)):
            if event.text("request_id") in self._by_request:
                self._by_request[event.text("request_id")].append(event)

        self._appends: dict[str, list[Event]] = {voter: [] for voter in trace.voters}
        for event in trace.kind("append"):
            self._appends[event.n].append(event)
        self._truncations = {
            voter: [after for before, after in pairwise(appends) if after.number("first") <= before.number("index")]
            for voter, appends in self._appends.items()
        }
        self._commits = trace.kind("commit")
        self._applied = {event.n: event.number("index") for event in trace.kind("apply")}
        self._committed = list(accumulate((event.number("index") for event in self._commits), max))
        # A candidate's own vote says where its log ends, and so where the entries of its term begin.
        own_votes = (vote for vote in trace.kind("vote") if vote.text("candidate") == vote.n)
        led = {(event.n, event.number("term")) for event in trace.kind("role") if event.text("role") == "leader"}
        self._log_before: dict[int, Sequence[int]] = {
            vote.number("term"): vote.typed("log", tuple[int, ...])
            for vote in own_votes
            if (vote.n, vote.number("term")) in led
        }

        self._sent: dict[tuple[str, str, str], list[Event]] = {}
        self._forwarded: dict[tuple[str, str, int], Event] = {}
        for event in trace.kind("send"):
            self._sent.setdefault((event.n, event.text("to"), event.text("type")), []).append(event)
            if event.text("method") == "propose":
                self._forwarded[event.n, event.inc, event.i - 1] = event
        self._received = {event.text("m") for event in trace.kind("recv")}

    def __contains__(self, request: str) -> bool:
        return request in self._by_request

    def life(self, request: str) -> Life:
        """Follow the write with this request ID, including its retries."""
        steps, fates = list[Step](), list[str]()
        for event in sorted(self._by_request[request], key=moment_of):
            if event.k == "proposal" and event.text("do") == "append":
                entry_steps, fate = self._entry(event)
                steps += entry_steps
                fates.append(fate)
            elif event.k == "proposal":
                sent = self._forwarded.get((event.n, event.inc, event.i), event)
                steps.append(self._hop(sent, f"{event.n} forwarded it to the leader {event.text('to')}"))
            else:
                steps.append(Step(event, _describe(event, is_first=not steps)))
        return life_of("write", request, steps, _outcome_by_job(self._by_request[request], fates))

    def _entry(self, appended: Event) -> tuple[list[Step], str]:
        """Follow one log entry. Return its steps and its fate."""
        leader, index, term = appended.n, appended.number("index"), appended.number("term")
        steps, overwritten = [Step(appended, f"The leader {leader} made it entry {index} of term {term}.")], []
        for voter in self._voters:
            replica_steps, overwrite = self._on_replica(appended, voter)
            steps += replica_steps
            overwritten += [overwrite] if overwrite else []
        position = bisect_right(self._committed, index - 1)
        commit = self._commits[position] if position < len(self._commits) else None
        committed_term = self._term_at(commit, index) if commit else 0
        if commit is None or not committed_term:
            return steps, "it was in a log, but its commit is not in the trace"
        if committed_term == term:
            steps.append(Step(commit, f"{commit.n} committed it, because a majority had stored it."))
            return steps, _WITHOUT_EFFECT if index <= self._applied.get(commit.n, 0) else _ONLY_COMMITTED
        text = f"{commit.n} committed an entry of term {committed_term} in its place, so this entry was lost."
        where = f" on {join_names([event.n for event in overwritten])}" if overwritten else ""
        return [*steps, Step(commit, text)], f"overwritten{where} by an entry of term {committed_term}"

    def _on_replica(self, appended: Event, replica: str) -> tuple[list[Step], Event | None]:
        """Return the steps of an entry on one replica, and the event that overwrote it there."""
        leader, index, term = appended.n, appended.number("index"), appended.number("term")

        def carries(message: Event) -> bool:
            return message.number("term") > term or message.number("index") >= index

        def has_entry(append: Event) -> bool:
            return append.number("index") >= index and self._term_at(append, index) == term

        steps = []
        sent = _first(self._sent.get((leader, replica, "append"), ()), appended, carries)
        if sent is not None and sent.number("term") == term:
            steps.append(self._hop(sent, f"{leader} sent it to {replica}"))
        # A later leader that has an entry at this index either has this one, or overwrites it everywhere.
        reached = _first(self._appends[replica], appended, lambda e: e.number("index") >= index and _term(e) >= term)
        if reached is None or not has_entry(reached):
            return steps, None
        steps.append(Step(reached, f"{replica} stored it on disk."))
        reply = _first(self._sent.get((replica, leader, "append-reply"), ()), reached, carries)
        if reply is not None and reply.number("term") == term and reply.get("accepted"):
            steps.append(self._hop(reply, f"{replica} confirmed it to {leader}"))
        cut = _first(self._truncations[replica], reached, lambda e: e.number("first") <= index and not has_entry(e))
        if cut is None or (cut.number("index") >= index and not self._term_at(cut, index)):
            return steps, None
        how = f"replaced it with the log of term {cut.number('term')}"
        steps.append(
            Step(
                cut, f"{replica} {'restarted without it' if cut.inc != reached.inc and cut.get('recovered') else how}."
            )
        )
        return steps, cut

    def _term_at(self, event: Event, index: int) -> int:
        """Return the term of an entry in the log that an `append` or `commit` ends, or 0 if the trace does not say."""
        term = _term(event)
        while len(before := self._log_before.get(term, ())) == 2 and before[0] < term:
            if before[1] < index:
                return term
            term = before[0]
        return term if index == event.number("index") else 0

    def _hop(self, sent: Event, text: str) -> Step:
        is_lost = sent.k == "send" and sent.text("m") not in self._received
        return Step(sent, f"{text}, but the trace shows no arrival." if is_lost else f"{text}.")


def _term(event: Event) -> int:
    return event.number("last_term")


def _first(events: Sequence[Event], after: Event, matches: Callable[[Event], bool]) -> Event | None:
    start = bisect_right(events, after.hlc - 1, key=lambda event: event.hlc)
    later: Iterator[Event] = (events[position] for position in range(start, len(events)))
    return next(filter(matches, later), None)


def _describe(event: Event, *, is_first: bool) -> str:
    if event.k == "job":
        return f"{event.n} applied it: {short(event.text('job'))} was {event.text('outcome') or 'changed'}."
    if event.k == "provisional":
        return f"{event.n} had no quorum, and stored it provisionally."
    if event.k == "merge":
        return f"The merge {_decision(event)}: {event.text('why')}."
    phase, code = event.text("ph"), event.text("code")
    is_replica = event.text("client").startswith("api-")
    if phase == "invoke":
        request = f"the {event.text('op')} of {short(event.text('key'))}" if is_first else "it"
        if is_replica:
            return f"{event.n} received {request}."
        return f"The client sent {request}{'' if is_first else ' again'} to {event.text('replica') or 'a replica'}."
    if is_replica:
        answers = {"ok": "acknowledged it", "fail": f"rejected it ({code})"}
        return f"{event.n} {answers.get(phase, f'gave up without knowing the outcome ({code})')}."
    answers = {"ok": "an acknowledgement", "fail": f"a rejection ({code})"}
    provisionally = ", which was only provisional" if is_provisional_ack(event) else ""
    return f"The client got {answers.get(phase, f'no outcome ({code})')}{provisionally}."


def _decision(merge: Event) -> str:
    return _DECISIONS.get(merge.text("do"), "decided on it")


def _outcome_by_job(events: Sequence[Event], fates: Sequence[str]) -> str:
    """Request IDs are unique only within a job. If several use this one, a log entry could belong to any of them."""
    by_job: dict[str, list[Event]] = {}
    for event in events:
        if event.k != "proposal":
            by_job.setdefault(short(event.text("key" if event.k == "op" else "job")), []).append(event)
    by_job.pop("", None)
    if len(by_job) <= 1:
        return _outcome(events, fates)
    return "; ".join(f"{job}: {_outcome(own, ['not applied in the trace'])}" for job, own in by_job.items())


def _outcome(events: Sequence[Event], fates: Sequence[str]) -> str:
    """Say what became of a write, given its events and the fate of each log entry that it became."""
    if merges := [event for event in events if event.k == "merge"]:
        return f"provisional, and the merge {_decision(merges[-1])}"
    if any(event.k == "provisional" for event in events):
        return "provisional, and not merged by the end of the trace"
    lost = next((fate for fate in fates if fate.startswith("overwritten")), "")
    if any(event.k == "job" for event in events):
        return f"{lost}, and then committed by a retry" if lost else "committed"
    if _WITHOUT_EFFECT in fates:
        return _WITHOUT_EFFECT
    return fates[-1] if fates else NOT_IN_A_LOG

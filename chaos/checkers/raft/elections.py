"""Checkers for Raft elections and leaders: votes, terms, pre-vote, leadership transfer and the leader's log.

A vote belongs to a store, not to a replica ID. A replica that loses its disk returns with a new store, which may not
vote until the configuration lists it. Section numbers refer to the Raft paper unless they say "dissertation".
"""

from __future__ import annotations

from collections import deque
from math import inf

from chaos.checkers.base import ConfigurationRule, DurabilityRule, LeaderRule, Rule
from chaos.trace.events import FLUSH_MS, Event, Incarnation, Trace, is_row
from chaos.trace.raft_state import DurableLogs


class LeaderAppendOnly(LeaderRule):
    """Leader Append-Only: a leader never overwrites or deletes entries in its log (§5.3)."""

    name = "leader-append-only"
    empty_reason = "no leader appended twice"

    def __init__(self) -> None:
        super().__init__()
        self._last: dict[Incarnation, Event] = {}

    def on_role(self, event: Event) -> None:
        """Forget the last append, which belongs to the previous role."""
        super().on_role(event)
        self._last.pop((event.n, event.inc), None)

    def on_append(self, event: Event) -> None:
        """Check that the append extends the log. The first one may still hold entries received as a follower."""
        incarnation = (event.n, event.inc)
        if incarnation not in self._leaders:
            return
        before = self._last.get(incarnation)
        self._last[incarnation] = event
        if before is None:
            return
        self.verdict.checked += 1
        if event.number("first") <= before.number("index"):
            self.verdict.violated(
                f"{event.n} leads term {self._leaders[incarnation].number('term')} and replaced its own entries from "
                f"{event.number('first')} on",
                self._leaders[incarnation],
                before,
                event,
            )


class LeaderCompleteness(Rule):
    """Leader Completeness: a committed entry is in the log of every leader of a later term (§5.4.3)."""

    name = "leader-completeness"
    empty_reason = "no leader was elected after a commit"

    def __init__(self) -> None:
        super().__init__()
        self._logs = DurableLogs()
        self._committed: dict[int, tuple[str, Event]] = {}
        self._highest: dict[int, Event] = {}
        """The highest commit of each term."""
        self._elected: dict[Incarnation, tuple[Event, Event]] = {}
        """Leaders not yet checked: (election, highest commit of the earlier terms)."""

    def on_store(self, event: Event) -> None:
        """Record the start of an incarnation, possibly with an empty disk."""
        self._logs.store(event)

    def on_commit(self, event: Event) -> None:
        """Record the committed prefix hashes."""
        for index, ph in event.marks:
            self._committed.setdefault(index, (ph, event))
        term = event.number("term")
        known = self._highest.get(term)
        if known is None or event.number("index") > known.number("index"):
            self._highest[term] = event

    def on_role(self, event: Event) -> None:
        """Record an election. The log is checked at the leader's next event, as writes may still be in flight."""
        incarnation = (event.n, event.inc)
        self._compare(incarnation)
        if event.get("role") != "leader":
            return
        before = [commit for term, commit in self._highest.items() if term < event.number("term")]
        if before:
            self._elected[incarnation] = (event, max(before, key=lambda commit: commit.number("index")))

    def on_append(self, event: Event) -> None:
        """Track the durable log, and check it if the replica was just elected."""
        self._logs.append(event)
        if self._elected:
            self._compare((event.n, event.inc))

    def finish(self, trace: Trace) -> None:
        """Check the leaders that traced nothing after their election."""
        for incarnation in list(self._elected):
            leader, commit = self._elected[incarnation]
            if self._logs.last(leader) >= commit.number("index") or not trace.may_be_missing(leader.n, leader.hlc):
                self._compare(incarnation)
            else:
                self.verdict.unknown(f"the log with which {leader.n} was elected is not in the trace")

    def _compare(self, incarnation: Incarnation) -> None:
        if incarnation not in self._elected:
            return
        leader, commit = self._elected.pop(incarnation)
        index, last = commit.number("index"), self._logs.last(leader)
        self.verdict.checked += 1
        text = f"{leader.n} was elected in term {leader.number('term')}"
        if last < index:
            self.verdict.violated(f"{text} with a log up to {last}, but {index} was committed", commit, leader)
            return
        # A hash covers the whole prefix, so the highest index with a known committed hash decides.
        for at, ph in self._logs.down_from(leader, index):
            known = self._committed.get(at)
            if known is not None:
                if known[0] != ph:
                    self.verdict.violated(f"{text} with a different entry at committed index {at}", known[1], leader)
                return


class PreVoteQuorum(ConfigurationRule):
    """A candidate starts a term only after winning a pre-vote, or by leadership transfer (dissertation §9.6, §3.10).

    A replica that rejoins therefore cannot depose a leader that still has a majority. The grants of an early pre-vote
    count only if the leader then refused the candidate's dial, so a mere reset of connections elects no one.
    """

    name = "no-healthy-leader-deposed"
    empty_reason = "no replica became a candidate"
    types = {"recv": ("vote-reply", "timeout-now")}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._granted: dict[tuple[Incarnation, int], dict[str, Event]] = {}
        self._granted_early: dict[tuple[Incarnation, int], dict[str, Event]] = {}
        self._roles: dict[Incarnation, Event] = {}
        self._refused_in_term: dict[Incarnation, int] = {}
        self._transfers: dict[Incarnation, Event] = {}
        self._suspects: list[tuple[Event, str]] = []

    def on_conn(self, event: Event) -> None:
        """Record that a replica failed to dial its leader."""
        role = self._roles.get((event.n, event.inc))
        if event.text("what") == "refused" and role is not None and event.text("peer") == role.text("leader"):
            self._refused_in_term[event.n, event.inc] = role.number("term")

    def on_recv(self, event: Event) -> None:
        """Record a granted pre-vote or a TimeoutNow message."""
        kind = event.get("type")
        if kind == "vote-reply":
            if event.get("pre") is True and event.get("granted") is True:
                key = ((event.n, event.inc), event.number("term"))
                granted = self._granted_early if event.get("early") is True else self._granted
                granted.setdefault(key, {})[event.text("fr")] = event
        elif kind == "timeout-now":
            self._transfers[event.n, event.inc] = event

    def on_role(self, event: Event) -> None:
        """Check that a new candidate won its pre-vote."""
        self._roles[event.n, event.inc] = event
        config = self._configs.of(event)
        if event.get("role") != "candidate" or config is None:
            return
        self.verdict.checked += 1
        incarnation, term = (event.n, event.inc), event.number("term")
        if self._transfers.pop(incarnation, None) is not None:
            return  # the target of a leadership transfer skips the pre-vote
        supporters = {event.n, *self._granted.get((incarnation, term), ())}
        if self._refused_in_term.get(incarnation) == term - 1:
            supporters.update(self._granted_early.get((incarnation, term), ()))
        if not any(config.has_quorum(supporters) for config in self._configs.recent(event)):
            self._suspects.append(
                (event, f"{event.n} began term {term} with pre-votes from only {', '.join(sorted(supporters))}")
            )

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the candidate's trace has gaps."""
        for candidate, text in self._suspects:
            if trace.incarnations[candidate.n, candidate.inc].gap:
                self.verdict.retract(f"{text}; its trace has gaps")
            else:
                self.verdict.violated(f"{text}, of {len(trace.voters)} replicas", candidate)


class TransferTargetCaughtUp(Rule):
    """Leadership is transferred only to a replica that has the leader's whole log (dissertation §3.10).

    Any other replica would depose the leader and could then lose the election.
    """

    name = "transfer-target-caught-up"
    empty_reason = "no leadership transfer in the trace"
    types = {"send": ("timeout-now",)}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._logs = DurableLogs()
        self._store_events: dict[str, Event] = {}
        """The `store` event of each replica's current incarnation."""
        self._suspects: list[tuple[Event, Event, str]] = []

    def on_store(self, event: Event) -> None:
        """Record the start of an incarnation."""
        self._logs.store(event)
        self._store_events[event.n] = event

    def on_append(self, event: Event) -> None:
        """Track the replica's durable log."""
        self._logs.append(event)

    def on_send(self, event: Event) -> None:
        """Compare the two logs when the leader sends TimeoutNow."""
        successor = self._store_events.get(event.text("to"))
        if successor is None:
            return
        self.verdict.checked += 1
        target_index, leader_index = self._logs.last(successor), self._logs.last(event)
        if target_index < leader_index:
            text = (
                f"{event.n} (last index {leader_index}) transferred leadership to "
                f"{successor.n} (last index {target_index})"
            )
            self._suspects.append((event, successor, text))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the target's trace has gaps."""
        for event, successor, text in self._suspects:
            if trace.incarnations[successor.n, successor.inc].gap:
                self.verdict.retract(f"{text}; its trace has gaps")
            else:
                self.verdict.violated(text, successor, event)


class TransferOverridesStickiness(Rule):
    """Voters do not reject a transfer target because of leader stickiness (dissertation §4.2.3).

    Such a rejection is recognised by its term: a sticky voter stays in the old leader's term. A late response to an
    earlier campaign can have that term too, so responses are matched to the requests that the voter received.
    """

    name = "transfer-overrides-stickiness"
    empty_reason = "no transfer target became a candidate"
    types = {"recv": ("timeout-now", "vote-request", "vote-reply"), "send": ("vote-reply",)}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._timeout_now: dict[Incarnation, Event] = {}
        self._campaigns: dict[Incarnation, Event] = {}
        self._unanswered: dict[tuple[str, str, str], list[int]] = {}
        """The terms of the vote requests, by the voter's incarnation and the candidate."""
        self._request_terms: dict[str, int] = {}
        """The term of the request that each response answers, by the response's message ID."""

    def on_send(self, event: Event) -> None:
        """Match a vote response to the oldest unanswered request."""
        terms = self._unanswered.get((event.n, event.inc, event.text("to")))
        if terms and not event.get("pre"):
            self._request_terms[event.text("m")] = terms.pop(0)

    def on_recv(self, event: Event) -> None:
        """Record a TimeoutNow message or a vote request, or check a vote response to the target."""
        incarnation = (event.n, event.inc)
        if event.get("type") == "timeout-now":
            self._timeout_now[incarnation] = event
            return
        if event.get("type") == "vote-request":
            if not event.get("pre"):
                self._unanswered.setdefault((*incarnation, event.text("fr")), []).append(event.number("term"))
            return
        if (campaign := self._campaigns.get(incarnation)) is None:
            return
        term = campaign.number("term")
        rejected = event.get("granted") is False and event.get("pre") is False
        if rejected and event.number("term") == term - 1 and self._request_terms.get(event.text("m"), term) == term:
            text = f"{event.text('fr')} rejected {event.n}, the transfer target for term {campaign.number('term')}"
            self.verdict.violated(text, campaign, event)

    def on_role(self, event: Event) -> None:
        """Record that a transfer target started its campaign."""
        incarnation = (event.n, event.inc)
        self._campaigns.pop(incarnation, None)
        timeout_now = self._timeout_now.pop(incarnation, None)
        if event.get("role") == "candidate" and timeout_now is not None:
            self.verdict.checked += 1
            self._campaigns[incarnation] = event


class LeaderStickiness(Rule):
    """A follower that heard from its leader within the election timeout grants no pre-vote (dissertation §4.2.3).

    A response may wait for a disk write, and so predate a heartbeat received in the meantime. Responses for a term that
    the voter has already reached, or sent after a slow write, are therefore not checked. An early pre-vote may be
    granted once the connection to the leader has closed.
    """

    name = "leader-stickiness"
    empty_reason = "no replica with a known election timeout granted a pre-vote"
    types = {"recv": ("append",), "send": ("vote-reply",)}  # noqa: RUF012
    MARGIN = 0.5
    """Fraction of the timeout that is checked, because the replica's clock may run fast."""
    PROCESSING_DELAY_S = 0.02
    """Maximum delay between tracing a received message and processing it."""

    def __init__(self) -> None:
        super().__init__()
        self._timeout_s: dict[Incarnation, float] = {}
        self._heard: dict[Incarnation, deque[Event]] = {}
        self._role: dict[Incarnation, Event] = {}
        self._slow: dict[Incarnation, list[tuple[float, float]]] = {}
        self._link_down_until_s: dict[tuple[Incarnation, str], float] = {}
        self._suspects: list[tuple[Event, Event]] = []

    def on_disk(self, event: Event) -> None:
        """Record the time span of a slow write."""
        if event.get("op") == "append":
            span = (event.t - event.number("us") / 1e6, event.t)
            self._slow.setdefault((event.n, event.inc), []).append(span)

    def on_store(self, event: Event) -> None:
        """Record the incarnation's election timeout."""
        self._timeout_s[event.n, event.inc] = event.number("election_ms") / 1000

    def on_role(self, event: Event) -> None:
        """Track the replica's term and leader."""
        self._role[event.n, event.inc] = event

    def on_recv(self, event: Event) -> None:
        """Record an Append from a leader."""
        self._heard.setdefault((event.n, event.inc), deque(maxlen=16)).append(event)

    def on_conn(self, event: Event) -> None:
        """Forget a leader that refuses connections. A follower that is unfit to lead does so without a new role."""
        link = ((event.n, event.inc), event.text("peer"))
        if event.text("what") in ("closed", "reset"):
            self._link_down_until_s[link] = inf
        elif event.text("what") == "opened" and self._link_down_until_s.get(link) == inf:
            self._link_down_until_s[link] = event.t
        role = self._role.get((event.n, event.inc))
        if event.text("what") == "refused" and role is not None and event.text("peer") == role.text("leader"):
            self._heard.pop((event.n, event.inc), None)

    def on_send(self, event: Event) -> None:
        """Check a granted pre-vote against the most recent Appends."""
        grants_pre_vote = event.get("granted") is True and event.get("pre") is True
        if not grants_pre_vote:
            return
        incarnation = (event.n, event.inc)
        timeout_s, role = self._timeout_s.get(incarnation, 0.0), self._role.get(incarnation)
        if timeout_s <= 0 or role is None or event.number("term") <= role.number("term"):
            return
        self.verdict.checked += 1
        down_until_s = self._link_down_until_s.get((incarnation, role.text("leader")), -inf)
        for heard in reversed(self._heard.get(incarnation, ())):
            if event.get("early") is True and heard.t <= down_until_s:
                return
            age_s = event.t - heard.t
            if age_s > self.MARGIN * timeout_s:
                return
            follows = (heard.text("fr"), heard.number("term")) == (role.text("leader"), role.number("term"))
            if follows and role.hlc < heard.hlc and age_s > self.PROCESSING_DELAY_S:
                self._suspects.append((heard, event))
                return

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the response was delayed by a slow write."""
        for heard, event in self._suspects:
            slow = self._slow.get((event.n, event.inc), ())
            if any(start_s <= heard.t <= end_s for start_s, end_s in slow):
                self.verdict.retract(f"{event.n} responded to {event.text('to')} after a slow write")
                continue
            self.verdict.violated(
                f"{event.n} granted a pre-vote to {event.text('to')} for term {event.number('term')}, "
                f"{1000 * (event.t - heard.t):.0f} ms after it heard from its leader {heard.text('fr')}",
                heard,
                event,
            )


class ElectionSafety(Rule):
    """Election Safety: a term has at most one leader, and a restarted replica never leads the same term again."""

    name = "election-safety"
    empty_reason = "no leader in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._leaders: dict[int, Event] = {}
        self._followed: dict[int, list[Event]] = {}

    def on_role(self, event: Event) -> None:
        """Check a new leader, or the leader that a follower reports."""
        term = event.number("term")
        if event.get("role") == "leader":
            self._record_leader(term, event)
        if event.text("leader"):
            self._record_follower(term, event)

    def _record_leader(self, term: int, event: Event) -> None:
        first = self._leaders.setdefault(term, event)
        if first is event:
            self.verdict.checked += 1
            for follower in self._followed.get(term, ()):
                self._compare(first, follower)
        elif (first.n, first.inc) != (event.n, event.inc):
            leaders = f"{first.n} and {event.n}" if first.n != event.n else f"two incarnations of {event.n}"
            self.verdict.violated(f"term {term} has two leaders: {leaders}", first, event)

    def _record_follower(self, term: int, event: Event) -> None:
        known = self._leaders.get(term)
        if known is None:
            self._followed.setdefault(term, []).append(event)
        else:
            self._compare(known, event)

    def _compare(self, leader: Event, follower: Event) -> None:
        if follower.text("leader") != leader.n:
            self.verdict.violated(
                f"in term {leader.number('term')} {leader.n} leads, but {follower.n} follows {follower.text('leader')}",
                leader,
                follower,
            )


class VoteOnce(ConfigurationRule):
    """A store votes for at most one candidate per term, even across restarts (§5.2)."""

    name = "vote-once"
    empty_reason = "no vote in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._votes: dict[tuple[tuple[str, str], int], Event] = {}

    def on_vote(self, event: Event) -> None:
        """Compare the vote with the store's first vote in this term."""
        self.verdict.checked += 1
        key = (self._configs.store_key(event), event.number("term"))
        first = self._votes.setdefault(key, event)
        if first.get("candidate") != event.get("candidate"):
            self.verdict.violated(
                f"{event.n} voted twice in term {key[1]}: for {first.get('candidate')} "
                f"and for {event.get('candidate')}",
                first,
                event,
            )


class VotesUpToDate(Rule):
    """A replica never votes for a candidate whose log is less up to date than its own (§5.4.1)."""

    name = "votes-up-to-date"
    empty_reason = "no vote for another replica with a known log"

    def __init__(self) -> None:
        super().__init__()
        self._own: dict[tuple[int, str], Event] = {}
        """Each candidate's vote for itself, which records the end of its log. Keyed by (term, candidate)."""
        self._others: dict[tuple[int, str], list[Event]] = {}
        """Votes seen before the candidate's own vote."""

    def on_vote(self, event: Event) -> None:
        """Compare the voter's log with the candidate's."""
        if not is_row(event.get("log"), (int, int)):
            return
        key = event.number("term"), event.text("candidate")
        if event.n == key[1]:
            self._own[key] = event
            for vote in self._others.pop(key, ()):
                self._compare(event, vote)
        elif key in self._own:
            self._compare(self._own[key], event)
        else:
            self._others.setdefault(key, []).append(event)

    def _compare(self, own: Event, vote: Event) -> None:
        self.verdict.checked += 1
        if tuple(vote.sequence("log")) > tuple(own.sequence("log")):
            ends, needed = (f"{index} of term {term}" for term, index in (own.sequence("log"), vote.sequence("log")))
            self.verdict.violated(
                f"{vote.n}, whose log ended at {needed}, voted in term {vote.number('term')} for {own.n} at {ends}",
                own,
                vote,
            )


class VoteDurability(ConfigurationRule, DurabilityRule):
    """After a restart, a store still has its latest term and vote (Figure 2, persistent state)."""

    name = "vote-durability"
    empty_reason = "no replica restarted after voting"

    def __init__(self) -> None:
        super().__init__()
        self._newest: dict[tuple[str, str], Event] = {}

    def on_vote(self, event: Event) -> None:
        """Record the store's latest vote."""
        store_key = self._configs.store_key(event)
        known = self._newest.get(store_key)
        if known is None or event.number("term") > known.number("term"):
            self._newest[store_key] = event

    def on_store(self, event: Event) -> None:
        """Compare the recovered term and vote with the latest traced vote."""
        self._configs.store(event)
        voted = self._newest.get(self._configs.store_key(event))
        if voted is None or self._was_reverted(voted, event):
            return
        self.verdict.checked += 1
        term, recovered_term = voted.number("term"), event.number("term")
        same = recovered_term > term or (recovered_term == term and event.get("candidate") == voted.get("candidate"))
        if not same:
            self.verdict.violated(
                f"{event.n} voted for {voted.get('candidate')} in term {term}, "
                f"but restarted with term {recovered_term} "
                f"and a vote for {event.get('candidate')}",
                voted,
                event,
            )


class OnlyVotersVote(ConfigurationRule):
    """A store votes only if its own or the candidate's configuration lists it as a voter. An empty one never votes."""

    name = "only-voters-vote"
    empty_reason = "no vote by a store with a known configuration"

    def __init__(self) -> None:
        super().__init__()
        self._last_note: dict[str, Event] = {}
        """By replica, the last event with its configuration."""

    def on_note(self, event: Event) -> None:
        """Track configuration changes."""
        if self._configs.note(event) is not None:
            self._last_note[event.n] = event

    def on_vote(self, event: Event) -> None:
        """Check that the store is a voter."""
        node, store = self._configs.store_key(event)
        if not store or not self._last_note:
            return
        self.verdict.checked += 1
        known = self._configs.recent(event)
        # A learner may be asked for its vote before it has received its promotion (dissertation §4.1).
        asked_by = self._last_note.get(event.text("candidate"))
        of_candidate = self._configs.recent(asked_by) if known and asked_by is not None else []
        if not any(config.may_vote(node, store) for config in (*known, *of_candidate)):
            names = f"configuration {known[0].index} does not name" if known else "it knows no configuration that names"
            evidence = [known[0].event] if known else []
            self.verdict.violated(
                f"{node} voted in term {event.number('term')}, but {names} its store as a voter", event, *evidence
            )


class TermMonotonic(ConfigurationRule, DurabilityRule):
    """An incarnation's term never decreases, and never starts below a term in which its store voted."""

    name = "term-monotonic"
    empty_reason = "no replica changed its role twice"

    def __init__(self) -> None:
        super().__init__()
        self._last: dict[Incarnation, Event] = {}
        self._voted: dict[tuple[str, str], Event] = {}

    def on_role(self, event: Event) -> None:
        """Compare the term with the previous role change and vote."""
        self._check_term(event, self._last.get((event.n, event.inc)))
        self._last[event.n, event.inc] = event

    def on_vote(self, event: Event) -> None:
        """Compare with earlier votes only: a vote is traced once durable, possibly after a newer term began."""
        self._check_term(event, None)
        store_key = self._configs.store_key(event)
        if store_key not in self._voted or event.number("term") > self._voted[store_key].number("term"):
            self._voted[store_key] = event

    def _check_term(self, event: Event, last_role: Event | None) -> None:
        term = event.number("term")
        for before in (last_role, self._voted.get(self._configs.store_key(event))):
            if before is None or self._was_reverted(before, event):
                continue
            self.verdict.checked += 1
            if term < before.number("term"):
                self.verdict.violated(
                    f"the term of {event.n} fell from {before.number('term')} to {term}", before, event
                )


class ElectedByQuorum(ConfigurationRule):
    """A leader has durable votes from a majority before it starts its term (§5.2)."""

    name = "elected-by-quorum"
    empty_reason = "no leader with a known configuration"

    def __init__(self) -> None:
        super().__init__()
        self._votes: dict[tuple[int, str], dict[str, Event]] = {}
        self._suspects: list[tuple[Event, set[str], list[str]]] = []
        """(leader, votes received, all voters) for each election that had no majority."""

    def on_vote(self, event: Event) -> None:
        """Record a durable vote."""
        self._votes.setdefault((event.number("term"), event.text("candidate")), {}).setdefault(event.n, event)

    def on_role(self, event: Event) -> None:
        """Count the votes of a new leader."""
        config = self._configs.of(event)
        if event.get("role") != "leader" or config is None:
            return
        self.verdict.checked += 1
        received = self._votes.get((event.number("term"), event.n), {})
        if not any(config.has_quorum(received) for config in self._configs.recent(event)):
            self._suspects.append((event, set(received), config.all_voters))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the missing votes could be in incomplete traces."""
        for leader, received, electorate in self._suspects:
            term = leader.number("term")
            votes = self._votes.get((term, leader.n), {})
            # A voter with an incomplete trace gets the benefit of the doubt if its vote is slightly late or missing.
            late = [v for v in electorate if v in votes and v not in received and votes[v].ms <= leader.ms + FLUSH_MS]
            late = [v for v in late if not trace.is_complete(v)]
            incomplete = [v for v in electorate if v not in votes and trace.may_be_missing(v, leader.hlc)]
            text = (
                f"{leader.n} leads term {term} with the durable votes of {', '.join(sorted(received)) or 'no replica'}"
            )
            if 2 * len(received | set(late) | set(incomplete)) > len(electorate):
                self.verdict.retract(f"{text}; the traces of {', '.join(late + incomplete)} may be incomplete")
            else:
                self.verdict.violated(f"{text}, of {len(electorate)} voters", leader, *votes.values())

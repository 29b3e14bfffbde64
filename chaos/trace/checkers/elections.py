"""Checkers for Raft elections and leaders: votes, terms, pre-vote, leadership transfer and the leader's log.

A vote belongs to a store, not to a replica ID. A replica that loses its disk returns with a new store, which may not
vote until the configuration lists it. Section numbers refer to the Raft paper unless they say "dissertation".
"""

from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.members import ConfigurationTracker
from chaos.trace.events import FLUSH_MS, Event, Incarnation, Trace, is_row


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
        if event.f.get("role") == "leader":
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


class VoteOnce(Rule):
    """A store votes for at most one candidate per term, even across restarts (§5.2)."""

    name = "vote-once"
    empty_reason = "no vote in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._configs = ConfigurationTracker()
        self._votes: dict[tuple[tuple[str, str], int], Event] = {}

    def on_store(self, event: Event) -> None:
        """Track the store of each incarnation."""
        self._configs.store(event)

    def on_vote(self, event: Event) -> None:
        """Compare the vote with the store's first vote in this term."""
        self.verdict.checked += 1
        key = (self._configs.store_key(event), event.number("term"))
        first = self._votes.setdefault(key, event)
        if first.f.get("candidate") != event.f.get("candidate"):
            self.verdict.violated(
                f"{event.n} voted twice in term {key[1]}: for {first.f.get('candidate')} "
                f"and for {event.f.get('candidate')}",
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
        if not is_row(event.f.get("log"), (int, int)):
            return  # traced by an older version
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
        if vote.f["log"] > own.f["log"]:
            ends, needed = (f"{index} of term {term}" for term, index in (own.f["log"], vote.f["log"]))
            self.verdict.violated(
                f"{vote.n}, whose log ended at {needed}, voted in term {vote.number('term')} for {own.n} at {ends}",
                own,
                vote,
            )


class VoteDurability(Rule):
    """After a restart, a store still has its latest term and vote (Figure 2, persistent state)."""

    name = "vote-durability"
    empty_reason = "no replica restarted after voting"

    def __init__(self) -> None:
        super().__init__()
        self._configs = ConfigurationTracker()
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
        if voted is None:
            return
        self.verdict.checked += 1
        term, recovered_term = voted.number("term"), event.number("term")
        same = recovered_term > term or (
            recovered_term == term and event.f.get("candidate") == voted.f.get("candidate")
        )
        if not same:
            self.verdict.violated(
                f"{event.n} voted for {voted.f.get('candidate')} in term {term}, but restarted with term {recovered_term} "
                f"and a vote for {event.f.get('candidate')}",
                voted,
                event,
            )


class OnlyVotersVote(Rule):
    """A store votes only if its own configuration lists it as a voter. An empty store never votes."""

    name = "only-voters-vote"
    empty_reason = "no vote by a store with a known configuration"

    def __init__(self) -> None:
        super().__init__()
        self._configs = ConfigurationTracker()
        self._has_configuration = False

    def on_store(self, event: Event) -> None:
        """Track the store of each incarnation."""
        self._configs.store(event)

    def on_note(self, event: Event) -> None:
        """Track configuration changes."""
        self._has_configuration = self._configs.note(event) is not None or self._has_configuration

    def on_vote(self, event: Event) -> None:
        """Check that the store is a voter."""
        node, store = self._configs.store_key(event)
        if not store or not self._has_configuration:
            return
        self.verdict.checked += 1
        known = self._configs.recent(event)
        if not any(config.may_vote(node, store) for config in known):
            names = f"configuration {known[0].index} does not name" if known else "it knows no configuration that names"
            evidence = [known[0].event] if known else []
            self.verdict.violated(
                f"{node} voted in term {event.number('term')}, but {names} its store as a voter", event, *evidence
            )


class TermMonotonic(Rule):
    """An incarnation's term never decreases, and never starts below a term in which its store voted."""

    name = "term-monotonic"
    empty_reason = "no replica changed its role twice"

    def __init__(self) -> None:
        super().__init__()
        self._configs = ConfigurationTracker()
        self._last: dict[Incarnation, Event] = {}
        self._voted: dict[tuple[str, str], Event] = {}

    def on_store(self, event: Event) -> None:
        """Track the store of each incarnation."""
        self._configs.store(event)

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
            if before is None:
                continue
            self.verdict.checked += 1
            if term < before.number("term"):
                self.verdict.violated(
                    f"the term of {event.n} fell from {before.number('term')} to {term}", before, event
                )


class ElectedByQuorum(Rule):
    """A leader has durable votes from a majority before it starts its term (§5.2)."""

    name = "elected-by-quorum"
    empty_reason = "no leader with a known configuration"

    def __init__(self) -> None:
        super().__init__()
        self._configs = ConfigurationTracker()
        self._votes: dict[tuple[int, str], dict[str, Event]] = {}
        self._suspects: list[tuple[Event, set[str], list[str]]] = []
        """(leader, votes received, all voters) for each election that had no majority."""

    def on_note(self, event: Event) -> None:
        """Track configuration changes."""
        self._configs.note(event)

    def on_vote(self, event: Event) -> None:
        """Record a durable vote."""
        self._votes.setdefault((event.number("term"), event.text("candidate")), {}).setdefault(event.n, event)

    def on_role(self, event: Event) -> None:
        """Count the votes of a new leader."""
        config = self._configs.of(event)
        if event.f.get("role") != "leader" or config is None:
            return
        self.verdict.checked += 1
        received = self._votes.get((event.number("term"), event.n), {})
        if not any(each.has_quorum(received) for each in self._configs.recent(event)):
            self._suspects.append((event, set(received), config.all_voters))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the missing votes could be in incomplete traces."""
        for leader, received, electorate in self._suspects:
            term = leader.number("term")
            votes = self._votes.get((term, leader.n), {})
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

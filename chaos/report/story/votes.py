"""Narrate the campaigns that did not win, and what became of their vote requests."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.facts import VoteOutcome, Votes
from chaos.trace.reachability import phase_at
from chaos.trace.sentence import TimedSentence, elapsed, join_names, pluralise, sentence_during

_PHRASES: dict[VoteOutcome, str] = {
    "paused": "was {condition} during {requests}, and received them only afterwards",
    "unreceived": "did not receive {requests}",
    "unknown": "could not be heard",
    "late": "received {requests} too late",
    "unanswered": "did not respond to {requests}",
    "lost": "replied to {requests}, but the replies {fate}",
    "rejected": "rejected {requests}{following}",
    "granted": "granted {requests}{as_pre_votes}",
}
"""A request can have several outcomes. The first that most requests had is told, or else the most common."""
_SHARES = {"all": "the requests", "most": "most of the requests", "some": "some of the requests"}


def failed_campaigns(trace: Trace) -> list[TimedSentence]:
    """Describe repeated failed campaigns and how the voters responded."""
    narration: list[TimedSentence] = []
    campaigns: dict[Incarnation, Event] = {}
    for event in trace.kind("role"):
        incarnation = (event.n, event.inc)
        if event.get("role") in ("pre-candidate", "candidate"):
            campaigns.setdefault(incarnation, event)
        elif (
            event.text("leader")
            and (began := campaigns.pop(incarnation, None)) is not None
            and event.text("leader") != event.n
        ):
            narration += _not_elected(trace, began, event)
    for incarnation, began in campaigns.items():
        last = next(event for event in reversed(trace.events) if (event.n, event.inc) == incarnation)
        narration += _not_elected(trace, began, last)
    return narration


def _vote_messages(trace: Trace) -> dict[tuple[str, str, str], list[Event]]:
    """Return the events of vote requests and replies by (type, sender, receiver). A dropped one counts as sent."""
    found: dict[tuple[str, str, str], list[Event]] = {}
    for event in trace.kind("send", "recv", "drop"):
        if event.get("type") in ("vote-request", "vote-reply"):
            ends = (event.text("fr"), event.n) if event.k == "recv" else (event.n, event.text("to"))
            found.setdefault((event.text("type"), *ends), []).append(event)
    return found


def _not_elected(trace: Trace, began: Event, ended: Event) -> list[TimedSentence]:
    """Describe a failed campaign between two events, grouping the voters by how they responded."""
    requests = {
        voter: sent
        for (type_, sender, voter), events in sorted(trace.derive(_vote_messages).items())
        if (type_, sender) == ("vote-request", began.n) and voter
        if (sent := [event for event in events if event.k != "recv" and began.hlc <= event.hlc <= ended.hlc])
    }
    tries = max(map(len, requests.values()), default=0)
    if tries < 2:
        return []  # another candidate won before a second try
    voters_by_phrase: dict[str, list[str]] = {}
    facts, refs = [], [began, ended]
    for voter, sent in requests.items():
        fact, phrase, responses = _fate_of_requests(trace, voter, sent, ended)
        voters_by_phrase.setdefault(phrase, []).append(voter)
        facts.append(fact)
        refs += responses[-1:]
    outcomes = "; ".join(
        f"{join_names(voters)} {phrase.replace('was ', 'were ', 1) if len(voters) > 1 else phrase}"
        for phrase, voters in voters_by_phrase.items()
    )
    text = f"{began.n} requested votes {tries} times in {elapsed(began, ended)} and did not get a majority: {outcomes}."
    topic = f"{began.n}: {[(fact.voter, fact.outcome) for fact in facts]}"
    return [sentence_during(refs, text, rank=3, topic=topic, facts=facts)]


def _fate_of_requests(trace: Trace, voter: str, sent: Sequence[Event], ended: Event) -> tuple[Votes, str, list[Event]]:
    """Return what happened most often to the requests to one voter, in words too, and the responses that arrived."""
    candidate, messages = sent[0].n, trace.derive(_vote_messages)
    ids = {event.text("m"): event for event in sent if event.k == "send"}
    receipts = [e for e in messages["vote-request", candidate, voter] if e.k == "recv" and e.text("m") in ids]
    # A candidate has given up on a request once it sends the next.
    deadlines = {request: following.hlc for request, following in pairwise((*sent, ended))}
    in_time = [event for event in receipts if event.hlc <= deadlines[ids[event.text("m")]]]
    # The phase at the time of sending tells a paused voter from one behind a slow link.
    conditions = [phase_at(trace, ids[event.text("m")].ms).condition(voter) for event in receipts]
    conditions = [condition for condition in conditions if condition in ("paused", "frozen")]
    during = [e for e in messages.get(("vote-reply", voter, candidate), ()) if sent[0].hlc < e.hlc <= ended.hlc]
    replies = [event for event in during if event.k != "recv"]
    responses = [event for event in during if event.k == "recv"]
    grants = [event for event in responses if event.get("granted")]

    is_untraced = trace.may_be_missing(voter, sent[-1].hlc)
    counts: dict[VoteOutcome, int] = {
        "paused": len(conditions),
        "unknown": len(sent) - len(responses) if is_untraced else 0,
        "unreceived": 0 if is_untraced else len(sent) - max(len(receipts), len(responses)),
        "late": len(receipts) - len(in_time),
        "unanswered": 0 if is_untraced else len(in_time) - len(replies),
        "lost": len(replies) - len(responses),
        "rejected": len(responses) - len(grants),
        "granted": len(grants),
    }
    outcome = max(counts, key=lambda name: min(counts[name], len(sent) // 2 + 1))
    share = "all" if counts[outcome] >= len(sent) else "most" if 2 * counts[outcome] > len(sent) else "some"
    fact = Votes(sent[0].t, ended.t, candidate, voter, outcome, share, len(grants))

    are_pre_votes = all(event.get("pre") for event in grants)
    is_cut = any(not phase_at(trace, reply.ms).delivers(voter, candidate) for reply in replies)
    phrase = _PHRASES[outcome].format(
        requests=_SHARES[share],
        condition=conditions[0] if conditions else "",
        fate="were lost" if is_cut else "did not arrive in time",
        following=_following(trace, voter, responses),
        as_pre_votes=", but only as pre-votes" if are_pre_votes else "",
    )
    if grants and outcome != "granted":
        phrase += f", and granted {pluralise(len(grants), 'pre-vote' if are_pre_votes else 'vote')}"
    return fact, phrase, responses


def _following(trace: Trace, voter: str, responses: Sequence[Event]) -> str:
    """Name the other replica that a voter followed at each of its rejections, if there is one."""
    roles = [event for event in trace.kind("role") if event.n == voter]
    leaders = {
        next((role.text("leader") for role in reversed(roles) if role.hlc < response.hlc), "")
        for response in responses
        if not response.get("granted")
    }
    return f" while following {leaders.pop()}" if len(leaders) == 1 and leaders.isdisjoint(("", voter)) else ""

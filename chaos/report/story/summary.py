"""Build the narrative summary that `skerry trace explain` prints.

Each narrator turns one kind of event into sentences that cite their events. This module sorts the sentences by time and
appends the checkers' results.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from chaos.checkers.client_requests import acknowledged_writes
from chaos.checkers.runner import check_trace
from chaos.history.client_operations import numbered_operations
from chaos.history.jepsen import Verdict
from chaos.report.story.availability import side_outages, slow_writes, stranded_followers, write_outages
from chaos.report.story.faults import combined_cut, faults, network_states, observations
from chaos.report.story.nodes import held_back_losses, node_losses, replica_changes
from chaos.report.story.provisional import durable_kind, forks, merges, node_refusals
from chaos.report.story.raft import (
    election_timeouts,
    elections,
    memberships,
    overview,
    overwritten_entries,
    restarts,
    step_downs,
    trace_gaps,
)
from chaos.report.story.relays import relayed_routes
from chaos.report.story.shards import shard_moves
from chaos.report.story.system import NEVER_STARTED, client_outcomes, is_only_host, member_changes
from chaos.report.story.traffic import traffic_story
from chaos.report.story.users import http_outcomes
from chaos.report.story.violation import affected_operations
from chaos.report.story.votes import failed_campaigns
from chaos.report.story.workloads import (
    blocked_jobs,
    exits_by_faults,
    lease_expiries,
    moves,
    placements,
    read_outcomes,
    replacements,
    workloads,
    write_outcomes,
)
from chaos.trace.clients.writes import measured_writes
from chaos.trace.clock import never_started, run_clock
from chaos.trace.events import Event, Trace
from chaos.trace.facts import Fact
from chaos.trace.members import system_run
from chaos.trace.sentence import (
    REFS_MAX,
    REPEAT_GAP_MS,
    REPEATS_MIN,
    Sentence,
    TimedSentence,
    duration,
    elapsed,
    sentence_at,
    series,
)
from chaos.verdict.causes import faults_begun
from chaos.verdict.claims import Claim

NARRATORS: tuple[Callable[[Trace], list[TimedSentence]], ...] = (
    overview,
    elections,
    step_downs,
    failed_campaigns,
    overwritten_entries,
    memberships,
    shard_moves,
    restarts,
    trace_gaps,
    faults,
    observations,
    network_states,
    relayed_routes,
    election_timeouts,
    write_outages,
    side_outages,
    stranded_followers,
    slow_writes,
    blocked_jobs,
    placements,
    moves,
    workloads,
    exits_by_faults,
    lease_expiries,
    replica_changes,
    held_back_losses,
    node_losses,
    forks,
    merges,
    node_refusals,
    replacements,
    http_outcomes,
    member_changes,
)
SYSTEM_NARRATORS = (faults, observations, exits_by_faults, http_outcomes, member_changes)
"""The narrators that are never background."""
RANGE_MS_MIN = 10
"""Events that are closer together are told as one moment."""


def explain_trace(
    trace: Trace, run: str = "", history: Verdict | None = None, claims: Sequence[Claim] = ()
) -> list[Sentence]:
    """Return the summary in chronological order.

    With `run`, times are on that run's clock, and the cluster's past is left out. `history` is the verdict on the
    run's clients, and `claims` are those of its result.
    """
    if not trace.events:
        return []
    first = zero = trace.first
    if (clock := run_clock(trace, run)) is not None:
        first, zero = clock.first, clock.zero
    is_host = is_only_host(trace, run, trace.derive(check_trace).invariants)

    def about_skerry(sentences: list[TimedSentence]) -> list[TimedSentence]:
        # If Skerry only hosted the system under test, its own elections and placements are background.
        return [replace(entry, sentence=replace(entry.sentence, is_background=is_host)) for entry in sentences]

    entries = []
    for narrator in NARRATORS:
        entries += narrator(trace) if narrator in SYSTEM_NARRATORS else about_skerry(narrator(trace))
    has_started = not never_started(trace, run)
    if has_started:
        entries += client_outcomes(trace, {system_run(trace, run): history})
        entries += about_skerry(write_outcomes(trace, first.hlc, run) + read_outcomes(trace, run))
    if system := system_run(trace, run):
        entries += traffic_story(trace, system) + affected_operations(trace, system, history)
    if first.ms > trace.events[0].ms:
        text = f"The run began. The {elapsed(trace.events[0], first)} of the trace before it are left out."
        of_run = [entry for entry in entries if max(entry.hlc, entry.until_ms << 16) >= first.hlc]
        entries = about_skerry([sentence_at(first, text, [first], rank=-2)]) + of_run
    entries = _fold_repeats(trace, sorted(entries, key=lambda entry: (entry.hlc, entry.rank)))

    story = [_timed(entry, zero.ms) for entry in entries]
    if history is not None and history.ok is False:
        story += _violated_history(trace, run, history)
    if system:
        story += _violated_claims(claims, history)
    story += [entry.sentence for entry in about_skerry(_violated_invariants(trace))]
    if not has_started:
        return [*story, Sentence(NEVER_STARTED, (first.ref,))]
    return story + [entry.sentence for entry in about_skerry(_durability(trace, first))]


def stated_facts(trace: Trace) -> list[tuple[Fact, str]]:
    """Return the facts that the story of a whole trace states, each with the text of its sentence."""
    narrators = (*NARRATORS, write_outcomes, combined_cut)
    entries = [entry for narrator in narrators for entry in narrator(trace)] if trace.events else []
    return [(fact, entry.sentence.text) for entry in entries for fact in entry.facts]


def _violated_history(trace: Trace, run: str, history: Verdict) -> list[Sentence]:
    """State how the clients' history violates its model, with one sentence for each step of a dependency cycle."""
    refs = tuple(operation.ended.ref for operation in numbered_operations(trace, run, history.affected[:REFS_MAX]))
    sentences = [Sentence(f"VIOLATED: {history.summary}", refs, tone="bad")]
    for cycle in history.cycles:
        sentences += [Sentence(f"{step.name} is [{step.steps}]. {step.reason}", refs) for step in cycle]
    return sentences


def _violated_claims(claims: Sequence[Claim], history: Verdict | None) -> list[Sentence]:
    """State the violated claims, except the one about the history, which `_violated_history` tells in more detail."""
    return [
        Sentence(f"VIOLATED {claim.reason.removesuffix('.')}.", refs=(), at_s=claim.at_s, tone="bad")
        for claim in claims
        if claim.status == "violated" and not claim.waived
        if history is None or claim.summary != history.summary
    ]


def _fold_repeats(trace: Trace, entries: list[TimedSentence]) -> list[TimedSentence]:
    """Replace each series of sentences with the same `topic` by the first one, a count and their time range."""

    def period_ms(position: int) -> tuple[int, int]:
        entry = entries[position]
        return entry.hlc >> 16, max((entry.hlc >> 16) + entry.lasted_ms, entry.until_ms)

    repeats: dict[tuple[str, int], list[int]] = {}
    for position, entry in enumerate(entries):
        if entry.topic:
            repeats.setdefault((entry.topic, faults_begun(trace, entry.hlc >> 16)), []).append(position)
    kept = dict(enumerate(entries))
    for first, *later in (group for group in repeats.values() for group in series(group, period_ms, REPEAT_GAP_MS)):
        if 1 + len(later) < REPEATS_MIN:
            continue
        longest_ms = max(kept.pop(position).lasted_ms for position in later)
        text = f"{entries[first].sentence.text} This happened {len(later)} more times"
        text += f", for up to {duration(longest_ms)}." if longest_ms else "."
        sentence = replace(entries[first].sentence, text=text)
        kept[first] = replace(entries[first], sentence=sentence, until_ms=period_ms(later[-1])[1])
    return list(kept.values())


def _timed(entry: TimedSentence, zero_ms: int) -> Sentence:
    unix_ms = entry.hlc >> 16  # the low 16 bits of a hybrid clock are its counter
    sentence = replace(entry.sentence, offset_s=(unix_ms - zero_ms) / 1000, at_s=unix_ms / 1000)
    if entry.until_ms - unix_ms < RANGE_MS_MIN:
        return sentence
    until_s = (entry.until_ms - zero_ms) / 1000
    text = f"From {sentence.offset_s:.3f} s to {until_s:.3f} s: {sentence.text}"
    return replace(sentence, text=text, until_offset_s=until_s)


def _violated_invariants(trace: Trace) -> list[TimedSentence]:
    violated = trace.derive(check_trace).violated
    sentences = [Sentence(f"VIOLATED {found.name}: {found.detail}.", found.refs, tone="bad") for found in violated]
    return [TimedSentence(trace.events[-1].hlc, 2, sentence) for sentence in sentences]


def _durability(trace: Trace, first: Event) -> list[TimedSentence]:
    """Say that all acknowledged writes survived, if the checker found that."""
    lost = next(f for f in trace.derive(check_trace).invariants if f.name == "no-acknowledged-placement-lost")
    writes = acknowledged_writes(trace)
    if not lost.ok or not writes:
        return []
    undecided = f" ({lost.detail})" if lost.detail else ""
    whose = " to Skerry's own API" if trace.kind("member") else ""
    # The checker also counts the writes for setup and cleanup, and responses that never reached their client.
    scope = " in the whole trace" if writes[0].hlc < first.hlc else ""
    scope += " that a replica acknowledged, not only to the load" if any(w.run for w in measured_writes(trace)) else ""
    text = (
        f"No {durable_kind(trace)} write{whose} was lost: of {lost.checked} writes{scope}, from {writes[0].text('id')} "
        f"to {writes[-1].text('id')}, none is missing on any replica that reached its index{undecided}."
    )
    entry = sentence_at(trace.events[-1], text, [writes[0], writes[-1]], rank=2)
    # Skerry's own durability is no good news about a system under test.
    return [replace(entry, sentence=replace(entry.sentence, tone="" if trace.kind("member") else "good"))]

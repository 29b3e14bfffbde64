"""The model checker: the invariants hold, its reductions are sound, and it catches mutations.

For a scope with more than a million states, run ``python -m tools.modelcheck``.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from random import Random

import pytest
from msgspec.structs import replace

from raft.core.core import Core
from raft.core.events import (
    Effect,
    Event,
    Persist,
    Persisted,
    Proposal,
    Proposed,
    Received,
    Role,
    Send,
    Tick,
    TransferLeadership,
)
from raft.core.state import CoreConfig, Recovered
from raft.messages import Entry, HardState, Message
from tests.support.budget import sample
from tests.support.raft import mutations
from tools.modelcheck.member import (
    APPEND_REJECTED,
    COMMITTED,
    CONFIG,
    DEPOSED,
    ELECTED,
    FIRST_ENTRY,
    LOST,
    OVERWRITTEN,
    OVERWRITTEN_IN_FLIGHT,
    STORES,
    T_NS,
    WRITE_UNREPORTED,
    LongestRng,
    Member,
    clone,
    freeze,
    mirrored,
    normalize,
)
from tools.modelcheck.search import REELECTED, Report, Search, explore
from tools.modelcheck.state_space import DEFAULT_SCOPE, FIGURE_8, SCOPES, Move, Outcome, Scope, StateSpace

EXHAUSTIVE = int(os.environ.get("SKERRY_SEEDS", "0")) > 500

#: Scope → how many states it has, and what is reached in them, at least.
COMPLETE = {
    "candidacy": (200_000, {ELECTED: 300, LOST: 4_000, WRITE_UNREPORTED: 6_000, DEPOSED: 30_000, COMMITTED: 10_000}),
    "rivals": (100_000, {ELECTED: 700, LOST: 3_000}),
    "replication": (30_000, {COMMITTED: 3_000, LOST: 1_000}),
    "figure-8": (25_000, {OVERWRITTEN: 570, REELECTED: 74, APPEND_REJECTED: 770}),
}

#: The same for the first levels of larger ones.
BEGUN = {
    "transfer": (120_000, {REELECTED: 10, LOST: 2_000}),
    "succession": (
        120_000,
        {OVERWRITTEN: 5, OVERWRITTEN_IN_FLIGHT: 5, REELECTED: 500, LOST: 2_000, APPEND_REJECTED: 2_000},
    ),
}


@pytest.mark.parametrize("name", sample(COMPLETE, in_ci=["figure-8"]))
def test_no_state_of_a_scope_breaks_an_invariant(name: str) -> None:
    least, reached = COMPLETE[name]
    report = explore(name, SCOPES[name], 5_000_000)
    _is_sound(report)
    assert report.complete
    assert report.states >= least
    _is_not_weak(report, reached)


@pytest.mark.parametrize("name", [*BEGUN, DEFAULT_SCOPE] if EXHAUSTIVE else [*BEGUN])
@pytest.mark.soak
def test_no_state_of_a_large_scope_breaks_an_invariant(name: str) -> None:
    """Check the first levels of each scope. A soak checks all levels, over a million states in one scope."""
    least, reached = BEGUN.get(name, (1_000_000, {OVERWRITTEN: 100, REELECTED: 1_000, LOST: 10_000}))
    report = explore(name, SCOPES[name], 5_000_000 if EXHAUSTIVE else least)
    _is_sound(report)
    assert report.states >= least
    assert report.complete or not EXHAUSTIVE
    _is_not_weak(report, reached)


def _is_not_weak(report: Report, least: dict[str, int]) -> None:
    assert {fact: report.reached[fact] for fact in least if report.reached[fact] < least[fact]} == {}


@pytest.mark.soak
def test_first_levels_of_the_open_scope_hold_invariants() -> None:
    report = explore("open", SCOPES["open"], 60_000)
    _is_sound(report)
    assert not report.complete
    assert report.depth >= 8


def _is_sound(report: Report) -> None:
    assert report.violated is None, f"{report.violated}: {report.why}\n" + "\n".join(report.path)


# -- mutations are caught ------------------------------------------------------------------------


def _forgotten_vote(patch: pytest.MonkeyPatch) -> None:
    """A restart keeps the term and loses the vote; there is no log store here that could forget to write it."""
    original = Core.__init__

    def init(self: Core, config: CoreConfig, recovered: Recovered, rng: LongestRng, now_ns: int) -> None:
        forgotten = replace(recovered, hard_state=HardState(recovered.hard_state.term, None))
        original(self, config, forgotten, rng, now_ns)

    patch.setattr(Core, "__init__", init)


#: Bug → scope, the invariant that names it, and how many events the shortest way takes.
FOUND: dict[Callable[[pytest.MonkeyPatch], None], tuple[str, str, int]] = {
    mutations.double_vote: ("rivals", "vote-once", 9),
    _forgotten_vote: ("rivals", "vote-once", 11),
    mutations.commit_of_an_earlier_term: ("figure-8", "commit-own-term", 13),
    mutations.acknowledgement_before_the_write: ("candidacy", "vote-persistence", 3),
    mutations.own_write_counted_at_once: ("figure-8", "commit-kept", 16),
    mutations.overwritten_suffix_still_counts: ("figure-8", "acknowledged-durably", 12),
    mutations.no_log_matching_check: ("figure-8", "log-matching", 10),
    mutations.truncation_by_any_message: ("replication", "commit-kept", 11),
    mutations.votes_for_a_shorter_log: ("succession", "leader-completeness", 12),
}


@pytest.mark.parametrize("broken", FOUND, ids=lambda broken: broken.__name__)
@pytest.mark.slow_except("double_vote", "own_write_counted_at_once", "votes_for_a_shorter_log")
def test_mutation_is_caught_with_a_shortest_path(
    broken: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    scope, invariant, events = FOUND[broken]
    broken(monkeypatch)
    report = explore(scope, SCOPES[scope], 200_000)
    assert (report.violated, len(report.path)) == (invariant, events), report


def test_counterexample_is_readable(monkeypatch: pytest.MonkeyPatch) -> None:
    mutations.acknowledgement_before_the_write(monkeypatch)
    report = explore("candidacy", SCOPES["candidacy"], 200_000)
    assert report.path == [
        "timeout n1",
        "deliver n1->n2 pre-vote request, term 2, log ends 1@1",
        "deliver n2->n1 pre-vote granted, term 2",
    ]
    assert report.why == "its vote in term 2 is sent before it is on disk"


WALKS = Scope(
    terms_max=20,
    commands_max=1,
    beats_max=7,
    crashes_max=7,
    duplicates_max=7,
    losses_max=7,
    link_max=4,
    transfers=True,
)


# -- the reductions are sound --------------------------------------------------------------------


def test_symmetric_states_share_a_key() -> None:
    table = StateSpace(SCOPES["candidacy"])
    (one, two, three), spent = table.first
    after = [
        table.key(ring, 0) for move, _, ring, _ in table.moves((one, two, three), spent) if move[2][0] == "timeout"
    ]
    assert len(after) == 3
    assert len(set(after)) == 1


def test_state_round_trips_through_its_key() -> None:
    table = StateSpace(WALKS)
    ring, _ = table.first
    random = Random(3)
    for _ in range(200):
        _, outcome, ring, spent = random.choice(list(table.moves(ring, 0)))
        key = table.key(ring, spent)
        again, used = table.state(key)
        assert table.key(again, used) == key
        assert used == spent
        assert outcome.violated is None


def test_a_copy_of_a_core_is_independent_and_equal() -> None:
    member = Member()
    before = member.frozen()
    copy = member.copy()
    assert copy.frozen() == before
    copy.timeout()
    assert copy.frozen() != before
    assert member.frozen() == before
    assert mirrored(mirrored(copy.frozen())) == copy.frozen()


def test_new_core_field_changes_the_fingerprint() -> None:
    core = Core(CONFIG, Recovered(HardState(1, None), (FIRST_ENTRY,)), LongestRng(), 0)
    normalize(core, CONFIG)
    other = clone(core)
    other._elections.remembers_more = 1  # type: ignore[attr-defined]
    assert freeze(other) != freeze(core)


class Real:
    """Three real cores with fixed names and running clocks, which receive the same events as the model."""

    def __init__(self) -> None:
        self.now = dict.fromkeys(STORES, 0)
        self.disk: dict[str, tuple[Entry, ...]] = dict.fromkeys(STORES, (FIRST_ENTRY,))
        self.hard = dict.fromkeys(STORES, HardState(1, None))
        self.writes: dict[str, list[Persist]] = {name: [] for name in STORES}
        self.held: dict[str, list[tuple[int, Send]]] = {name: [] for name in STORES}
        self.cores: dict[str, Core] = {}
        for name in STORES:
            self._start(name)

    def _start(self, name: str) -> None:
        config = CoreConfig(
            id=name,
            store_id=STORES[name],
            peers=tuple(STORES),
            election_timeout_ns=T_NS,
            election_timeout_ns_max=T_NS,
            max_message_bytes=1,
            max_inflight_messages=2,
        )
        self.writes[name], self.held[name] = [], []
        recovered = Recovered(self.hard[name], self.disk[name])
        self.cores[name] = Core(config, recovered, LongestRng(), self.now[name])

    def do(self, name: str, event: str, other: str = "", message: Message | None = None) -> list[tuple[str, Message]]:
        """Apply an event to a core, and return the messages that it sent."""
        core = self.cores[name]
        state, replication = core._state, core._replication
        match event:
            case "receive":
                assert message is not None
                return self._step(name, Received(self.now[name], other, message, STORES[other]))
            case "timeout":
                return self._tick(name, state.election_deadline_ns)
            case "silence":
                return self._tick(name, state.leader_heard_ns + T_NS)
            case "beat":
                return self._tick(name, replication.heartbeat_deadline_ns)
            case "announce":
                return self._tick(name, replication.commit_deadline_ns)
            case "resign":
                return self._tick(name, replication._quorum_deadline_ns())
            case "propose":
                return self._step(name, Proposed(self.now[name], (Proposal(1, b"x"),)))
            case "transfer":
                return self._step(name, TransferLeadership(self.now[name], 1, other))
            case "persist":
                return self._persist(name)
        if event == "crash after a write":
            self._write(name)
        self._start(name)
        return []

    def _tick(self, name: str, now: int) -> list[tuple[str, Message]]:
        self.now[name] = max(self.now[name], now)
        return self._step(name, Tick(self.now[name]))

    def _step(self, name: str, event: Event) -> list[tuple[str, Message]]:
        left = []
        for effect in self.cores[name].step(event):
            left += self._execute(name, effect)
        return left

    def _execute(self, name: str, effect: Effect) -> list[tuple[str, Message]]:
        if isinstance(effect, Persist):
            self.writes[name].append(effect)
        elif isinstance(effect, Send):
            if not effect.after_persist or not self.writes[name]:
                return [(effect.to, effect.message)]
            self.held[name].append((self.writes[name][-1].write, effect))
        return []

    def _write(self, name: str) -> Persist:
        write = self.writes[name].pop(0)
        self.hard[name] = write.hard_state or self.hard[name]
        if write.entries:
            self.disk[name] = self.disk[name][: write.entries[0].index - 1] + write.entries
        return write

    def _persist(self, name: str) -> list[tuple[str, Message]]:
        write = self._write(name)
        last = self.disk[name][-1]
        left = self._step(name, Persisted(self.now[name], write.write, last.term, last.index))
        ready = [(send.to, send.message) for number, send in self.held[name] if number <= write.write]
        self.held[name] = [pending for pending in self.held[name] if pending[0] > write.write]
        return left + ready


_NAMES = tuple(STORES)


@pytest.mark.soak
def test_random_walk_matches_three_real_cores() -> None:
    """State copies, symmetry reduction, caching and the abstraction of time change no decision of a core."""
    reached: Counter[str] = Counter()
    search = Search("walks", WALKS)
    for seed in range(24):
        _walk(search, Random(seed), reached, FIGURE_8 if seed % 2 else ())
    least = {ELECTED: 60, OVERWRITTEN: 5, LOST: 5, COMMITTED: 100}
    assert {fact: reached[fact] for fact in least if reached[fact] < least[fact]} == {}


def _walk(search: Search, random: Random, reached: Counter[str], script: tuple[str, ...]) -> None:
    table, real = search.space, Real()
    ring, _ = table.first
    for number in range(120):
        moves = list(table.moves(ring, 0))
        if number < len(script):
            moves = [move for move in moves if search.describe_move(move[0]) == script[number]]
        else:
            moves = [move for move in moves if not _needs_young_clock(real, move[0][0], move[0][2][0])]
        weights = [_LIKELY.get(move[0][1] or move[0][2][0], 1) for move in moves]
        move, outcome, ring, _ = random.choices(moves, weights)[0]
        if move[1] != "lost":
            _do_the_same(table, real, move, outcome)
        reached.update(outcome.facts)
        _agree(table, ring, real)


def _do_the_same(table: StateSpace, real: Real, move: Move, outcome: Outcome) -> None:
    """Apply a move to the real core, and check that it sends the same messages as the model."""
    who, _, (event, far, number) = move
    messages = table.member_states.messages
    left = real.do(
        _NAMES[who], event, _NAMES[(who + far) % 3] if far else "", messages[number] if event == "receive" else None
    )
    told = [(_NAMES[(who + 1) % 3], messages[message_id]) for message_id in outcome.to_next]
    told += [(_NAMES[(who + 2) % 3], messages[message_id]) for message_id in outcome.to_previous]
    assert sorted(map(repr, told)) == sorted(map(repr, left))


_LIKELY = {"receive": 12, "persist": 12, "lost": 0.5, "crash": 0.2, "crash after a write": 0.2, "resign": 0.3}
"""How likely each move is; the rest weighs 1."""


def _needs_young_clock(real: Real, who: int, event: str) -> bool:
    """Return whether a running clock may prevent the event.

    A core does not campaign with a hung write, or send heartbeats without recent responses from a majority.
    """
    core = real.cores[_NAMES[who]]
    state, replication = core._state, core._replication
    if event == "timeout":
        return bool(real.writes[_NAMES[who]])
    if event in ("beat", "announce") and core.role is Role.LEADER:
        due = replication.heartbeat_deadline_ns if event == "beat" else replication.commit_deadline_ns
        return max(due, state.now_ns) >= min(replication._quorum_deadline_ns(), core._transfer.deadline_ns)
    return False


def _agree(table: StateSpace, ring: tuple[int, int, int], real: Real) -> None:
    for name, place in zip(_NAMES, ring, strict=True):
        core, view = real.cores[name], table.member_states.views[table.slots[place][0]]
        log = [(core.log.term_at(index), core.log.hash_at(index)) for index in range(1, core.last_index + 1)]
        assert list(view.log) == log
        assert view.leader_term == (core.term if core.role is Role.LEADER else 0)
        assert len(view.disk) == len(real.disk[name])
        assert len(view.committed) >= core.commit_index


def test_shortest_path_replays_on_three_real_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    """A path names the replicas consistently, so replaying it line by line reproduces the bug."""
    mutations.commit_of_an_earlier_term(monkeypatch)
    report = explore("figure-8", SCOPES["figure-8"], 200_000)
    search = Search("again", SCOPES["figure-8"])
    search.begin_with((*SCOPES["figure-8"].begins_with, *report.path[:-1]))
    last = [outcome for move, outcome, *_ in search.moves() if search.describe_move(move) == report.path[-1]]
    assert last[0].violated is not None
    assert last[0].violated.invariant == "commit-own-term"


def test_timers_are_reset_after_every_event() -> None:
    member = Member()
    member.timeout()
    assert member.core.next_deadline_ns() == 2 * T_NS
    assert member.core._state.now_ns == 0

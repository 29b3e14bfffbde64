"""A violation injected at a random position in a valid trace is always detected."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import cache
from random import Random

import pytest

from chaos.checkers import CHECKERS
from chaos.trace.events import Trace, trace_of
from tests.support.budget import SOAK
from tests.support.traces.builder import ALL, Line, TraceBuilder
from tests.support.traces.full_run import full_run
from tests.support.traces.long_run import long_run, records

SEEDS = 20 if SOAK else 3
Mutation = Callable[[Random, TraceBuilder], None]


@cache
def _good(name: str) -> TraceBuilder:
    return full_run() if name == "full" else long_run(6)


def good(name: str) -> TraceBuilder:
    """Return a copy of the valid trace, for a test to corrupt."""
    return copy.deepcopy(_good(name))


def some(rng: Random, made: TraceBuilder, kind: str, **wanted: object) -> Line:
    found = [line for line in made.lines(kind) if all(line.get(key) == want for key, want in wanted.items())]
    return rng.choice(found)


def other_hash(rng: Random, line: Line) -> None:
    """Make the event describe a different log, from its first index on."""
    line["ph"] = f"{rng.getrandbits(64):016x}"
    line["marks"] = [[index, line["ph"]] for index, _ in line.get("marks", [])]


# -- corruptions at a random position ----------------------------------------------------------------


def another_commit(rng: Random, made: TraceBuilder) -> None:
    other_hash(rng, some(rng, made, "commit"))


def another_apply(rng: Random, made: TraceBuilder) -> None:
    other_hash(rng, some(rng, made, "apply"))


def support_taken_away(rng: Random, made: TraceBuilder) -> None:
    """A majority's appends of some index come after the commit."""
    index = some(rng, made, "commit")["index"]
    commit = min((line for line in made.lines("commit") if line["index"] == index), key=lambda line: line["hlc"])
    for node in rng.sample(ALL, 2):
        for line in made.lines("append", node):
            if line["first"] <= index <= line["index"]:
                line["hlc"] = commit["hlc"] + 1


def commit_hole(rng: Random, made: TraceBuilder) -> None:
    node = rng.choice(ALL)
    lines = made.lines(rng.choice(("commit", "apply")), node)
    gone = rng.choice(lines[:-1])
    made.remove(lambda line: line is gone)


def voted_for_another(rng: Random, made: TraceBuilder) -> None:
    vote = some(rng, made, "vote")
    last = [line for line in made.lines(node=vote["n"]) if line["inc"] == vote["inc"]][-1]
    other = rng.choice([node for node in ALL if node != vote["candidate"]])
    made.lives[vote["n"]] = next(life for life in made.all if (life.node, life.inc) == (vote["n"], vote["inc"]))
    made.insert(vote["n"], "vote", last, term=vote["term"], candidate=other, why="again")


def leads_too(rng: Random, made: TraceBuilder) -> None:
    leads = some(rng, made, "role", role="leader")
    other = rng.choice([node for node in ALL if node != leads["n"]])
    made.insert(other, "role", made.lines(node=other)[-1], role="leader", term=leads["term"], leader=other, why="?")


def one_replica_differs(rng: Random, made: TraceBuilder) -> None:
    line = some(rng, made, "place")
    line[rng.choice(("node", "allocation", "why"))] = "different"


def two_bookings(rng: Random, made: TraceBuilder) -> None:
    """One replica allocates more than the capacity."""
    some(rng, made, "place", do="bind")["requests"]["cpu_millicores"] = 10**6


def never_placed(rng: Random, made: TraceBuilder) -> None:
    run = some(rng, made, "run", do="start")
    made.remove(lambda line: line["k"] == "place" and line["do"] == "bind" and line["epoch"] == run["epoch"])


def answer_forgotten(rng: Random, made: TraceBuilder) -> None:
    answer = some(rng, made, "op", ph="ok", op="submit")
    node = rng.choice(ALL)
    made.remove(lambda line: line["k"] == "job" and line["n"] == node and line["index"] == answer["value"]["index"])


def freed_before_its_end(rng: Random, made: TraceBuilder) -> None:
    run = some(rng, made, "run", do="exit")
    gone = [line for line in made.lines("run") if line["do"] in ("exit", "ended", "emptied")]
    gone = [line for line in gone if line["epoch"] == run["epoch"] and line["allocation"] == run["allocation"]]
    made.remove(lambda line: any(line is removed for removed in gone))


def runs_twice(rng: Random, made: TraceBuilder) -> None:
    """An attempt exits after its successor has started."""
    ends = [line for line in made.lines("run") if line["do"] in ("emptied", "exit") and line["attempt"] == 1]
    last = max(line["hlc"] for line in made.lines())
    for line in ends:
        line["hlc"] = last + 1


def answered_backwards(rng: Random, made: TraceBuilder) -> None:
    """A read returns a stale index."""
    read = some(rng, made, "op", op="read", ph="ok")
    read["value"]["index"] = rng.randint(1, read["value"]["index"] - 1)


def another_version(rng: Random, made: TraceBuilder) -> None:
    answer = some(rng, made, "op", ph="ok", key="default/web")
    answer["value"]["version"] += rng.choice((-1, 2, 5))


def status_again(rng: Random, made: TraceBuilder) -> None:
    line = some(rng, made, "status", index=max(line["index"] for line in made.lines("status")))
    for report in line["reports"]:
        report[2] = rng.randint(0, 1)


def another_digest(rng: Random, made: TraceBuilder) -> None:
    some(rng, made, "digest")["digest"] = "x"


def lower_token(rng: Random, made: TraceBuilder) -> None:
    some(rng, made, "effect", accepted=False)["accepted"] = True


def lost_sooner(rng: Random, made: TraceBuilder) -> None:
    """A node is declared lost before its lease, grace period and margin have passed."""
    lost = some(rng, made, "lease", do="lost")
    lost[rng.choice(("lease_ms", "grace_ms", "delta_ms"))] += 4_000


def counted_longer(rng: Random, made: TraceBuilder) -> None:
    lease = rng.choice([line for line in made.lines("lease", "a1") if line["do"] in ("grant", "renew")])
    lease[rng.choice(("deadline_ns", "left_ms"))] += rng.randint(50, 500) * 10**6


MUTATIONS: list[tuple[Mutation, str, str]] = [
    (another_commit, "long", "log-matching"),
    (another_apply, "long", "log-matching"),
    (another_apply, "long", "state-machine-safety"),
    (support_taken_away, "long", "commit-by-quorum"),
    (commit_hole, "long", "commit-contiguous"),
    (voted_for_another, "full", "vote-once"),
    (leads_too, "full", "election-safety"),
    (one_replica_differs, "long", "deterministic-apply"),
    (two_bookings, "long", "capacity"),
    (never_placed, "long", "start-requires-placement"),
    (answer_forgotten, "long", "no-acknowledged-placement-lost"),
    (freed_before_its_end, "long", "freed-only-by-exit"),
    (runs_twice, "full", "at-most-one-process"),
    (answered_backwards, "full", "no-stale-read"),
    (another_version, "full", "linearizable"),
    (status_again, "full", "status-in-order"),
    (another_digest, "full", "equal-digests"),
    (lower_token, "full", "at-most-one-effect"),
    (lost_sooner, "full", "no-early-node-loss"),
    (counted_longer, "full", "lease-starts-at-send"),
]


@pytest.mark.parametrize(("spoil", "run", "invariant"), MUTATIONS, ids=[f"{m.__name__}-{n}" for m, _, n in MUTATIONS])
def test_violation_is_found_at_any_position(spoil: Mutation, run: str, invariant: str) -> None:
    for seed in range(SEEDS):
        rng, made = Random(f"{spoil.__name__}:{seed}"), good(run)
        spoil(rng, made)
        found = CHECKERS[invariant](_trace(made))
        assert found.ok is False, (seed, found)
        assert found.refs


def test_unmodified_runs_pass() -> None:
    for name in ("full", "long"):
        trace = _trace(good(name))
        for invariant, checker in CHECKERS.items():
            assert checker(trace).ok is not False, invariant


def _trace(made: TraceBuilder) -> Trace:
    return trace_of(records(made))

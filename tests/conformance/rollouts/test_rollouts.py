"""The comparison of rollouts finds a lost copy. Kubernetes itself runs only in `make soak`."""

from __future__ import annotations

import msgspec
import pytest

from skerry.cli import main as root
from tests.conformance.rollouts import on_skerry
from tests.conformance.rollouts.__main__ import rollouts
from tests.conformance.rollouts.compare import ready, shortfalls
from tests.conformance.rollouts.sequences import Copy, generate, parse

GOOD, FAILING, BROKEN = Copy("good-1", True), Copy("good-1", False), Copy("broken-2", False)
NEW = Copy("good-2", True)


def test_generated_sequences_have_every_kind_of_event():
    words = {word for seed in range(200) for word in generate(seed).text.split()[4:]}
    for start in (
        "release=broken",
        "release=oversized",
        "release=good",
        "replicas=",
        "strategy=",
        "fail=",
        "displace=",
    ):
        assert any(word.startswith(start) for word in words), start


def test_events_take_effect_on_skerry():
    text = "replicas=3 strategy=1/0 deadline=3 room=4 fail=2 displace=oldest recover release=broken-2 release=good-3"
    outcomes = on_skerry.run(parse(f"{text} replicas=6"))
    assert [ready(outcome) for outcome in outcomes] == [3, 1, 1, 3, 2, 3, 4]
    assert {copy.release for copy in outcomes[-1]} == {"good-3"}


@pytest.mark.parametrize(("on_kubernetes", "code"), [([BROKEN], 0), ([GOOD], 1)])
def test_command_fails_only_if_kubernetes_has_more_ready_copies(tmp_path, capsys, on_kubernetes, code):
    text = "replicas=1 strategy=1/0 deadline=3 room=20 release=broken-2"
    cache = tmp_path / "kubernetes.json"
    cache.write_bytes(msgspec.json.encode({text: [[GOOD], on_kubernetes]}))
    assert root.run([text, "--cache", str(cache)], rollouts, "rollouts") == code
    assert (f"UNEXPLAINED: {text}" in capsys.readouterr().out) == bool(code)


@pytest.mark.parametrize(
    ("room", "event", "before", "after", "choice"),
    [
        (2, "release=broken-3", [GOOD, FAILING], [GOOD, FAILING], "failing copy kept"),
        (3, "release=broken-3", [GOOD, FAILING], [GOOD, FAILING], None),  # there is room for another copy
        (2, "replicas=2", [GOOD, FAILING], [GOOD, FAILING], None),
        (2, "release=broken-3", [GOOD, GOOD], [GOOD, FAILING], None),  # Skerry has changed something
        (2, "release=broken-3", [GOOD, BROKEN], [GOOD, BROKEN], None),  # the copy will never recover
    ],
)
def test_documented_choice_excuses_nothing_else(room, event, before, after, choice):
    sequence = parse(f"replicas=2 strategy=0/1 deadline=3 room={room} {event}")
    [shortfall] = shortfalls(sequence, skerry=[before, after], kubernetes=[before, [GOOD, NEW]])
    assert shortfall.choice == choice


def test_documented_choice_lasts_only_while_nothing_changes():
    sequence = parse("replicas=2 strategy=0/1 deadline=3 room=2 release=broken-3 replicas=3 displace=oldest")
    skerry = [[GOOD, FAILING], [GOOD, FAILING], [GOOD, FAILING], [BROKEN, FAILING]]
    kubernetes = [[GOOD, FAILING], [GOOD, NEW], [GOOD, NEW], [GOOD, NEW]]
    choices = [shortfall.choice for shortfall in shortfalls(sequence, skerry, kubernetes)]
    assert choices == ["failing copy kept", "failing copy kept", None]

"""The runner for another Raft implementation's test cases reports mismatches and never crashes."""

from __future__ import annotations

import json
import re
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.peers.raft_cases import judged, main
from tests.peers.raft_interaction import COUNTS_AT_ONCE, STEPS_DOWN
from tests.peers.raft_world import World
from tests.support.external_data import DATA

Step = dict[str, Any]


def step(line: int, cmd: str, *args: object, state: Any = None, given: str = "", **options: Any) -> Step:
    kv = {key.replace("_", "-"): value for key, value in options.items()}
    return {"line": line, "cmd": cmd, "args": [str(argument) for argument in args], "kv": kv, "input": [given],
            "error": [], "state": state or {}}  # fmt: skip


ALONE = (
    "campaign", "tick-heartbeat", "tick-election", "forget-leader", "process-ready", "deliver-msgs",
    "process-append-thread", "process-apply-thread", "status", "raft-log",
)  # fmt: skip
"""Commands that take one replica."""

THREE = step(1, "add-nodes", 3, voters=["1", "2", "3"], index="4")
CHECKED = {**THREE, "kv": {**THREE["kv"], "checkquorum": "true"}}
TRIED = {**CHECKED, "kv": {**CHECKED["kv"], "prevote": "true"}}
LED = [step(2, "campaign", 1), step(3, "stabilize")]


def test_an_election_and_a_write_end_as_expected_and_a_wrong_expectation_fails() -> None:
    known = {"role": "leader", "term": 1, "lead": 2, "vote": 2, "commit": 6}
    steps = [THREE, step(2, "campaign", 2), step(3, "stabilize"), step(4, "propose", 3, "x"), step(5, "stabilize")]
    steps[-1]["state"] = {"2": known, "1": {**known, "role": "follower"}}
    log = [[1, 5, "EntryNormal", '""'], [1, 6, "EntryNormal", '"x"']]
    steps.append(step(6, "raft-log", 1, state={"1": {"log": log}}))
    results, differs = judged({"portable": {"one": steps}})
    assert [result["ok"] for result in results] == [True, True]
    assert not differs
    steps[-2]["state"]["1"]["commit"] = 7
    results, differs = judged({"portable": {"one": steps}})
    assert ([result["ok"] for result in results], differs) == ([False, True], [])


def test_a_voter_that_heard_the_leader_ignores_a_candidate_only_with_check_quorum() -> None:
    def role_of_the_candidate(**options: str) -> str:
        world = World()
        for setup_step in (
            {**THREE, "kv": {**THREE["kv"], **options}},
            step(2, "campaign", 1), step(3, "stabilize"), step(4, "campaign", 2), step(5, "stabilize"),
        ):  # fmt: skip
            world.do(setup_step)
        return str(world.node("2").core.role)

    assert role_of_the_candidate() == "leader"
    assert role_of_the_candidate(prevote="true") == "leader"
    assert role_of_the_candidate(checkquorum="true") == "candidate"
    assert role_of_the_candidate(checkquorum="true", prevote="true") == "pre-candidate"


def test_member_removed_and_readded_in_one_change_is_probed_from_the_log_end() -> None:
    changes = (["v1"], ["r1", "v1", "l2"], ["r2", "l2"])
    expect = (
        ["voters=(1)", "1: StateProbe match=0 next=1"],
        ["voters=(1) learners=(2)", "1: StateProbe match=0 next=1", "2: StateProbe match=0 next=1 learner"],
        ["voters=(1) learners=(2)", "1: StateProbe match=0 next=1", "2: StateProbe match=0 next=2 learner"],
    )
    steps = [
        {"line": line, "cmd": "simple", "autoleave": False, "changes": change, "expect": told}
        for line, (change, told) in enumerate(zip(changes, expect, strict=True))
    ]
    assert [result["ok"] for result in judged([{"file": "a", "steps": steps}])[0]] == [True] * 3


PLAYS: dict[str, tuple[list[Step], dict[str, Any]]] = {
    "a refused trial leaves the others' timeouts alone": (
        [
            {**THREE, "kv": {**THREE["kv"], "prevote": "true"}}, step(2, "campaign", 1), step(3, "stabilize"),
            step(4, "propose", 1, "x"), step(5, "stabilize", 1, 2), step(6, "deliver-msgs", drop=["3"]),
            step(7, "campaign", 3), step(8, "stabilize", 3), step(9, "stabilize", 2), step(10, "tick-heartbeat", 2),
        ],
        {"2": {"role": "follower", "lead": 1}},
    ),
    "a leader that is removed says that this is committed": (
        [THREE, step(2, "campaign", 1), step(3, "stabilize"), step(4, "propose-conf-change", 1, given="r1", v1="true"),
         step(5, "stabilize")],
        {"1": {"role": "follower"}, "2": {"commit": 6, "config": "voters=(2 3)"}, "3": {"commit": 6}},
    ),
    "a leader changes nothing before it has applied what it began with": (
        [THREE, step(2, "campaign", 1), step(3, "stabilize"), step(4, "propose", 1, "x"), step(5, "process-ready", 1),
         step(6, "deliver-msgs", 2, 3), step(7, "campaign", 2), step(8, "process-ready", 2),
         step(9, "deliver-msgs", 3), step(10, "process-ready", 3), step(11, "deliver-msgs", 2),
         step(12, "propose-conf-change", 2, given="r1", v1="true"), step(13, "stabilize")],
        {"3": {"role": "follower", "term": 2, "lead": 2, "commit": 8, "config": "voters=(1 2 3)"}},
    ),
    "unless nobody checks, and then a joint configuration may be left at once": (
        [step(1, "add-nodes", 1, voters=["1"], index="4", disable_conf_change_validation="true"),
         step(2, "campaign", 1), step(3, "stabilize"),
         step(4, "propose-conf-change", 1, given="l2", transition="explicit"),
         step(5, "propose-conf-change", 1), step(6, "stabilize")],
        {"1": {"commit": 7, "config": "voters=(1) learners=(2)"}},
    ),
    "reads by leases keep a follower from forgetting its leader": (
        [{**THREE, "kv": {**THREE["kv"], "read-only": "lease-based"}}, step(2, "campaign", 1), step(3, "stabilize"),
         step(4, "forget-leader", 2), step(5, "raft-state")],
        {"2": {"lead": 1}},
    ),
    "a sole voter waits for its ticks, too": (
        [step(1, "add-nodes", 1, voters=["1"], index="4"), step(2, "forget-leader", 1), step(3, "tick-heartbeat", 1)],
        {"1": {"role": "follower"}},
    ),
    "who did not hear its leader for a timeout votes for another": (
        [TRIED, *LED, step(4, "tick-election", 2), step(5, "campaign", 3), step(6, "stabilize")],
        {"3": {"role": "leader", "term": 2}},
    ),
    "a leader looks for its majority once in a timeout": (
        [CHECKED, *LED, step(4, "tick-election", 1), step(5, "tick-heartbeat", 1), step(6, "tick-heartbeat", 1)],
        {"1": {"role": "leader"}},
    ),
    "and one that nobody answered yet at the end of the first": (
        [CHECKED, step(2, "campaign", 1), step(3, "process-ready", 1), step(4, "deliver-msgs", 2),
         step(5, "process-ready", 2), step(6, "deliver-msgs", 1), step(7, "tick-election", 1)],
        {"1": {"role": "follower", "term": 1}},
    ),
    "without check-quorum a leader of an old term is not told so": (
        [THREE, *LED, step(4, "campaign", 2), step(5, "process-ready", 2), step(6, "deliver-msgs", drop=["1", "3"]),
         step(7, "tick-heartbeat", 1), step(8, "stabilize")],
        {"1": {"role": "leader", "term": 1}, "2": {"role": "candidate", "term": 2}},
    ),
    "what is committed is told before a newer term is heard of": (
        [CHECKED, *LED, step(4, "propose", 1, "x"), step(5, "process-ready", 1), step(6, "campaign", 3),
         step(7, "stabilize")],
        {"1": {"role": "follower", "term": 2}, "2": {"commit": 6}},
    ),
    "who lost a vote waits for a whole timeout again": (
        [{**THREE, "args": ["2"], "kv": {"voters": ["1", "2"], "index": "4"}}, step(2, "campaign", 1),
         step(3, "tick-heartbeat", 1), step(4, "tick-heartbeat", 1), step(5, "campaign", 2), step(6, "stabilize"),
         step(7, "tick-election", 1)],
        {"1": {"role": "follower", "term": 1}},
    ),
    "a log is what was written, and not compacted": (
        [THREE, *LED, step(4, "propose", 1, "x"), step(5, "stabilize"), step(6, "compact", 1, 5),
         step(7, "propose", 1, "y"), step(8, "raft-log", 1)],
        {"1": {"log": [[1, 6, "EntryNormal", '"x"']]}},
    ),
    "a follower passes on who is to lead": (
        [THREE, step(2, "campaign", 1), step(3, "stabilize"),
         step(4, "transfer-leadership", **{"from": "2", "to": "3"}),
         step(5, "stabilize")],
        {"3": {"role": "leader", "term": 2}},
    ),
}  # fmt: skip


@pytest.mark.parametrize("told", PLAYS)
def test_play_matches_the_reference_result(told: str) -> None:
    steps, state = PLAYS[told]
    results, differs = judged({"portable": {"one": [*steps[:-1], {**steps[-1], "state": state}]}})
    assert [(result["ok"], result["got"]) for result in results] == [(True, state)]
    assert not differs


def plays_told() -> dict[str, list[Step]]:
    """Parse `plays.txt`, in which each command is followed by the replicas' expected state."""
    plays: dict[str, list[Step]] = {}
    for line in (Path(__file__).parents[2] / "peers" / "plays.txt").read_text().splitlines():
        if line.startswith("# "):
            steps = plays[line[2:]] = []
        elif line.startswith("  "):
            number, told = line.strip().split(": ")
            fields = re.findall(r"(\w+)=(.*?)(?= (?:config|commit|role|term|lead|vote|voter)=|$)", told)
            steps[-1]["state"][number] = {key: _value(value) for key, value in fields}
        else:
            steps += [_step(len(steps), command) for command in line.split("; ") if command]
    return plays


def _step(line: int, told: str) -> Step:
    command, _, given = told.partition(" | ")
    words = command.split()
    args = [word for word in words[1:] if "=" not in word]
    options: dict[str, Any] = dict(word.split("=") for word in words[1:] if "=" in word)
    lists = {key: value[1:-1].split(",") for key, value in options.items() if value[0] == "("}
    return step(line, words[0], *args, given=given, **{**options, **lists})


def _value(told: str) -> Any:
    return int(told) if told.isdigit() else {"True": True, "False": False}.get(told, told)


@pytest.mark.parametrize(("name", "steps"), plays_told().items())
def test_recorded_play_matches_the_reference_steps(name: str, steps: list[Step]) -> None:
    results, differs = judged({"portable": {name: steps}})
    assert [result for result in results if not result["ok"]] == []
    assert not differs
    assert results


@pytest.mark.parametrize(
    ("among", "expected", "told"),
    [
        # In the peer, two of the three old voters suffice. Skerry needs both new voters.
        ([1, 2], {"1": {"role": "follower", "lead": 0, "commit": 6, "config": "voters=(2 3)"}}, COUNTS_AT_ONCE),
        ([1, 2], {"2": {"commit": 6, "config": "voters=(2 3)"}}, COUNTS_AT_ONCE),
        ([], {"1": {"role": "leader", "lead": 1, "commit": 6}}, STEPS_DOWN),
        ([], {"1": {"role": "leader", "term": 2}}, ""),
        ([], {"2": {"role": "leader"}}, ""),
        ([], {"2": {"config": "voters=(1 3)"}}, ""),
    ],
)
def test_difference_is_intended_only_if_its_cause_is_visible(among: list[int], expected: Any, told: str) -> None:
    removal = step(4, "propose-conf-change", 1, given="r1", v1="true")
    end = step(5, "stabilize", *among, state=expected)
    steps = [THREE, step(2, "campaign", 1), step(3, "stabilize"), removal, end]
    results, differs = judged({"portable": {"one": steps}})
    assert [difference["reason"] for difference in differs] == ([told] if told else [])
    assert [result["ok"] for result in results] == ([] if told else [False])


@pytest.mark.parametrize(
    ("change", "among", "expected"),
    [
        ("l2", [1], {"1": {"config": "voters=(1 2)", "commit": 5}}),  # in Skerry, the remaining voter suffices
        ("v3", [1, 3], {"3": {"term": 0, "lead": 0, "commit": 4}}),  # Skerry sends the change to the new member
    ],
)
def test_difference_in_change_timing_is_intended_only_if_its_cause_is_visible(
    change: str, among: list[int], expected: Any
) -> None:
    two = step(1, "add-nodes", 3, voters=["1", "2"], index="4")
    steps = [two, *LED, step(4, "propose-conf-change", 1, given=change, v1="true")]
    results, differs = judged({"portable": {"one": [*steps, step(5, "stabilize", *among, state=expected)]}})
    assert ([difference["reason"] for difference in differs], results) == ([COUNTS_AT_ONCE], [])


def test_intended_difference_does_not_excuse_a_later_mismatch() -> None:
    removal = step(4, "propose-conf-change", 1, given="r1", v1="true")
    intended = step(5, "stabilize", state={"1": {"role": "leader", "lead": 1, "commit": 6}})
    wrong = step(6, "stabilize", state={"2": {"term": 99}})
    results, differs = judged({"portable": {"one": [THREE, *LED, removal, intended, wrong]}})
    assert [difference["reason"] for difference in differs] == [STEPS_DOWN]
    assert [result["ok"] for result in results] == [False]


def test_unknown_input_fails_with_a_clear_message(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files: list[tuple[Any, str]] = [
        ({"portable": {"one": [step(7, "jump", 1), step(8, "campaign", 9)]}}, "there is no command 'jump'"),
        ({"portable": {"one": [step(7, "add-nodes", 1, speed="3")]}}, "nodes have no option 'speed'"),
        ([{"id": "a:1", "cmd": "guess", "cfg": ["1"], "expect": "1"}], "there is no command 'guess'"),
        ([{"file": "a", "steps": [{"line": 1, "cmd": "simple", "changes": ["x1"], "expect": ["voters=(1)"]}]}], "'x1'"),
    ]
    for cases, told in files:
        path = tmp_path / "cases.json"
        path.write_text(json.dumps({"cases": cases}))
        assert main(path) == 1
        report = json.loads(capsys.readouterr().out)
        assert told in str(report["cases"][0]["got"])


@pytest.mark.parametrize("seed", range(40))
def test_replicas_converge_after_any_commands(seed: int) -> None:
    random, world = Random(seed), World()
    count = random.choice((1, 2, 3, 5))
    options = {key: random.choice(("true", "false")) for key in ("prevote", "checkquorum", "async-storage-writes")}
    world.do(step(0, "add-nodes", count, voters=[str(number + 1) for number in range(count)], index="10", **options))
    for line in range(1, 40):
        one, other = random.randint(1, count), random.randint(1, count)
        cmd = random.choice([*ALONE, "stabilize", "propose", "propose", "transfer-leadership"])
        extra = [f"x{line}"] if cmd == "propose" else []
        world.do(step(line, cmd, one, *extra, **{"from": str(one), "to": str(other)}))
        if random.random() < 0.2:
            world.do(step(line, "deliver-msgs", drop=[str(one)]))
    for line in (1, 2, 3):  # the longest log may need another election
        for number in range(1, count + 1):
            world.do(step(line, "campaign", number))
            world.do(step(line, "stabilize"))
    logs = {(node.core.last_index, node.core.log.hash_at(node.core.last_index)) for node in world.nodes.values()}
    assert len(logs) == 1
    assert len({node.core.commit_index for node in world.nodes.values()}) == 1


@pytest.mark.external_data
@pytest.mark.skipif(not (DATA / "raft_cases").exists(), reason="needs etcd's cases in $SKERRY_SHARED/data/raft_cases")
def test_etcd_cases_pass_or_differ_by_design() -> None:
    for file in DATA.glob("raft_cases*/*.json"):
        results, _ = judged(json.loads(file.read_text())["cases"])
        assert results
        assert [case for case in results if not case["ok"]] == [], file

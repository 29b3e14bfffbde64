"""The placement rules agree with kube-scheduler, and the cases detect a broken rule."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from scheduler.engine import scores
from scheduler.model.types import Requirement
from scheduler.model.units import whole_number
from scheduler.planner import preemption
from tests.conformance.__main__ import main
from tests.conformance.cases import CASES
from tests.conformance.corner_cases import CORNERS
from tests.conformance.run import report
from tests.support.external_data import DATA

GEN_3 = {"key": "gen", "operator": "In", "values": ["3"]}


def all_of(length: int) -> Any:
    return np.ones(length, dtype=bool)


BREAKS: dict[str, Any] = {
    "engine.rules.selectors.match_term": lambda term, names, topology: all_of(len(names)),
    "engine.rules.selectors.required_node_affinity": lambda terms, names, topology: all_of(len(names)),
    "engine.rules.selectors.preferred_node_affinity": lambda terms, names, topology: np.zeros(len(names), np.int64),
    "engine.rules.selectors.match_requirement": lambda requirement, topology: all_of(len(topology)),
    "engine.rules.taints.selector_mask": lambda selector, labels, count: all_of(count),
    "engine.rules.taints.tolerated_mask": lambda tolerations, taints, count: all_of(count),
    "engine.rules.taints.count_soft_taints": lambda tolerations, taints, count: np.zeros(count, dtype=np.int64),
    "engine.rules.taints.tolerates": lambda toleration, taint: toleration.key == taint.key,
    "engine.rules.resources.ports_free": lambda wanted, held, count: all_of(count),
    "engine.rules.resources.fit_mask": lambda left, need: all_of(len(left)),
    "engine.rules.topology_spread.spread_filters": lambda *_: [],
    "engine.rules.topology_spread.spread_score": lambda constraints, namespace, crowd, nodes, candidates: (
        np.zeros(len(nodes.topology), dtype=np.int64),
        candidates,
    ),
    "engine.rules.topology_spread._eligible": lambda constraint, nodes: all_of(len(nodes.topology)),
    "engine.rules.topology_spread._in_all_topologies": lambda places, count: all_of(count),
    "engine.rules.topology_spread._min_count": lambda constraint, sums, present: 0,
    "engine.rules.pod_affinity.affinity_filters": lambda new, here: [],
    "engine.rules.pod_affinity.anti_affinity_filters": lambda new, here: [],
    "engine.rules.pod_affinity.existing_anti_affinity_filters": lambda new, here: [],
    "engine.rules.pod_affinity.preference_score": lambda new, here: np.zeros(len(here.topology), dtype=np.int64),
    "engine.rules.pod_affinity.term_matches": lambda term, owner, namespace, labels, known: True,
    "engine.scores.normalize": lambda raw, unit=100: raw,
    "engine.scores.normalize_reversed": lambda raw, counted, unit=100: raw,
    "planner.preemption.select_victims": lambda slot, there, running, priority, budgets, spare: None,
    "planner.preemption.importance": lambda workload: (workload.priority, 0),
    "planner.preemption.best_candidate": lambda candidates, running: candidates[0] if candidates else None,
}


def broken_ones(found: dict[str, Any]) -> list[str]:
    return [f"{row['id']}: expected {row['expected']}, got {row['got']}" for row in found["cases"] if not row["ok"]]


@pytest.mark.parametrize("cases", [CASES, CORNERS], ids=["basic", "corners"])
def test_own_cases_pass(cases: list[dict[str, Any]]) -> None:
    found = report(cases)
    assert broken_ones(found) == []
    assert found["unsupported"] == []


@pytest.mark.external_data
@pytest.mark.parametrize(("file", "unsupported"), [("k8s_cases.json", 72), ("k8s_cases_more.json", 60)])
def test_kube_scheduler_cases_pass_or_are_unsupported(file: str, unsupported: int) -> None:
    if not (DATA / file).exists():
        pytest.skip(f"needs kube-scheduler's cases in $SKERRY_SHARED/data/{file}")
    found = report(json.loads((DATA / file).read_text())["cases"])
    assert broken_ones(found) == []
    assert len(found["unsupported"]) == unsupported


def test_node_without_the_hostname_label_is_in_no_domain() -> None:
    key = "kubernetes.io/hostname"
    spread = {"topologyKey": key, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}}
    row = {"id": "x", "plugin": "podtopologyspread", "stage": "filter", "pod": {"topologySpread": [spread]}}
    nodes = [{"name": "a", "labels": {key: "a"}}, {"name": "b"}]
    expect = [{"node": "a", "feasible": True}, {"node": "b", "feasible": False}]
    assert report([{**row, "nodes": nodes, "expect": expect}])["passed"] == 1


@pytest.mark.parametrize("function", BREAKS)
def test_a_broken_rule_is_caught(function: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module, name = function.rsplit(".", 1)
    monkeypatch.setattr(importlib.import_module(f"scheduler.{module}"), name, BREAKS[function])
    assert any(report([case])["failed"] for case in CASES)


def run(tmp_path: Path, text: str, *options: str) -> int:
    file = tmp_path / "cases.json"
    file.write_text(text)
    return main([str(file), *options])


def test_the_command_reports_every_case(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    wrong = {**CASES[0], "id": "wrong", "expect": [{"node": "a", "feasible": True}, {"node": "b", "feasible": True}]}
    assert run(tmp_path, json.dumps({"cases": [CASES[0], wrong]}), "-o", "json") == 1
    found = json.loads(capsys.readouterr().out)
    assert (found["v"], found["passed"], found["failed"]) == (1, 1, 1)
    assert [(row["id"], row["ok"]) for row in found["cases"]] == [(CASES[0]["id"], True), ("wrong", False)]
    assert found["cases"][1]["got"] == [{"node": "a", "feasible": False}, {"node": "b", "feasible": True}]
    assert run(tmp_path, json.dumps({"cases": [CASES[0]]})) == 0


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        '{"cases": 3}',
        '{"cases": [{"plugin": "nodename"}]}',
        '{"cases": ["\\ud800',
        '{"cases": ' + "[" * 99_999,
    ],
)
def test_malformed_case_file_is_a_usage_error(text: str, tmp_path: Path) -> None:
    assert run(tmp_path, text, "-o", "json") == 2


def test_missing_case_file_is_a_usage_error() -> None:
    assert main(["/nowhere/cases.json"]) == 2


def test_malformed_case_fails() -> None:
    deep: Any = 1
    for _ in range(3000):
        deep = {"a": deep}
    changes: list[dict[str, Any]] = [
        {"plugin": "astrology"},
        {"nodes": 3},
        {"expect": []},
        {"expect": [{"node": "zz"}]},
        {"pod": deep},
        {"nodes": [{"name": "a", "allocatable": {"cpu": 1 << 70}}]},
    ]
    found = report([{**CASES[0], **change} for change in changes])
    assert found["failed"] == len(changes)
    assert all("not understood" in row["got"] for row in found["cases"])


def test_null_means_omitted_and_required_terms_may_be_a_list() -> None:
    pod = {
        "labels": None,
        "affinity": {"node": {"required": [None, {"matchExpressions": [GEN_3], "matchFields": None}]}},
    }
    nodes = [{"name": "a", "labels": {"gen": "3"}, "taints": None}, {"name": "b"}]
    expect = [{"node": "a", "feasible": True, "code": None}, {"node": "b", "feasible": False}]
    row = {"id": "x", "plugin": "nodeaffinity", "stage": "filter", "pod": pod, "nodes": nodes, "expect": expect}
    assert broken_ones(report([row])) == []


def test_integer_may_be_written_as_a_float() -> None:
    nodes = [{"name": "a", "allocatable": {"pods": 1.0, "memory": 2_500_000_000}}]
    row = {
        "id": "x",
        "plugin": "noderesources.fit",
        "stage": "filter",
        "nodes": nodes,
        "expect": [{"node": "a", "feasible": True}],
    }
    found = report([{**row, "pod": {"containers": [{"requests": {"memory": amount}}]}} for amount in (2.5e9, 2.5)])
    assert [case["ok"] for case in found["cases"]] == [True, False]


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"plugin": "imagelocality", "stage": "score"}, "imagelocality"),
        ({"plugin": "noderesources.LeastAllocated", "stage": "score"}, "scoring strategies"),
        ({"pod": {"overhead": {"cpu": 1}}}, "pod.overhead"),
        ({"pod": {"containers": [{"ports": [{"hostPort": 80, "hostIP": "10.0.0.1"}]}]}}, "hostIP"),
        ({"pod": {"tolerations": [{"operator": "Exists"}]}}, "cordon"),
        ({"pod": {"nodeSelector": {"disk": "{bad}"}}}, "rejected at admission"),
        ({"services": [{"selector": {"app": "web"}}]}, "Services"),
        ({"pdbs": [{"disruptionsAllowed": 0}]}, "pdbs"),
    ],
)
def test_unsupported_case_never_counts_as_passed(change: dict[str, Any], reason: str, tmp_path: Path) -> None:
    rows = [{**CASES[0], **change}]
    found = report(rows)
    assert (found["passed"], found["failed"]) == (0, 0)
    assert reason in found["unsupported"][0]["reason"]
    assert run(tmp_path, json.dumps({"cases": rows})) == 1


def test_expected_error_fails_if_the_job_is_admitted() -> None:
    assert report([{**CASES[0], "expect_error": True}])["failed"] == 1


def test_preemption_prefers_fewer_budget_violations_to_lower_priority() -> None:
    running = [
        preemption.RunningWorkload(name, "x", {"app": name}, priority)
        for name, priority in (("a", 0), ("a", 0), ("b", 5))
    ]
    budget = preemption.Budget("x", (Requirement("app", "In", ("a",)),), allowed=1)
    assert preemption.over_budget([0, 1, 2], running, [budget]) == [1]
    candidates = [preemption.Candidate(0, (0, 1), 1), preemption.Candidate(1, (2,), 0)]
    assert preemption.best_candidate(candidates, running) == candidates[1]


def test_unknown_keyword_fails_the_case() -> None:
    spread = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    changes: list[dict[str, Any]] = [
        {"pod": {"topologySpread": [{**spread, "whenUnsatisfiable": "Whenever"}]}},
        {"pod": {"tolerations": [{"key": "k", "operator": "In"}]}},
    ]
    found = report([{**CASES[0], **change} for change in changes])
    assert ["not understood" in row["got"] for row in found["cases"]] == [True] * len(changes)


def test_integers_must_be_plain_decimal() -> None:
    assert [whole_number(text) for text in ("7", "-7", "+7", "7.0", "1_0", " 7", "", "x")] == [
        7, -7, 7, None, None, None, None, None,
    ]  # fmt: skip


def test_empty_node_list_has_no_scores() -> None:
    nothing = np.zeros(0, dtype=np.int64)
    assert not len(scores.normalize(nothing))
    assert not len(scores.normalize_reversed(nothing, nothing.astype(bool)))

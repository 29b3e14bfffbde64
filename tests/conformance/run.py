"""Run kube-scheduler test cases against the planner and report each as passed, failed or unsupported."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
import numpy as np

from cluster.errors import SkerryError
from scheduler.engine import constraints, filters, scores
from scheduler.engine.rules.domain_counts import WorkloadIndex, combined_mask
from scheduler.engine.scores import SCALE
from scheduler.errors import JobFileError
from scheduler.model.resources import RESOURCES
from scheduler.planner.planner import Planner
from scheduler.state.views import request_for
from tests.conformance.schema import Case, read_case
from tests.conformance.translate import NOW_MS, Cluster, Unsupported, job, missing_features, with_literal_hostnames

FILTERS: Final = {
    "nodeunschedulable": ("node-ready",),
    "tainttoleration": ("taints",),
    "nodeaffinity": ("node-selector", "node-affinity"),
    "nodeports": ("ports",),
    "noderesources.fit": RESOURCES,
    "podtopologyspread": ("topology-spread",),
    "interpodaffinity": ("affinity", "anti-affinity"),
}
"""The planner's filters that correspond to each plugin."""
SCORES: Final = {
    "tainttoleration": "untainted",
    "nodeaffinity": "node-preference",
    "podtopologyspread": "even-spread",
    "interpodaffinity": "neighbour-preference",
}
"""The part of the planner's score that corresponds to each plugin."""
RANKED: Final = ("tainttoleration", "nodeaffinity")
"""The planner normalizes these scores differently, so only the ranking of the nodes is compared."""


def report(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Run all cases. A malformed case fails; an unsupported one is listed separately and never counts as passed."""
    cases, unsupported = [], []
    for row in rows:
        try:
            expected, got = _run(*read_case(with_literal_hostnames(row)))
            ok = got in expected["any_of_nodes"] if row["stage"] == "select" else expected == got
        except Unsupported as error:
            unsupported.append({"case": row["id"], "reason": str(error)})
            continue
        except (
            SkerryError,
            msgspec.ValidationError,
            ValueError,
            LookupError,
            TypeError,
            ArithmeticError,
            RecursionError,
        ) as error:
            ok, expected, got = False, row.get("expect"), f"not understood: {error!r}"
        cases.append({"id": row["id"], "ok": ok, "expected": expected, "got": got})
    passed = sum(case["ok"] for case in cases)
    return {"passed": passed, "failed": len(cases) - passed, "cases": cases, "unsupported": unsupported}


def _run(case: Case, unknown_fields: list[str]) -> tuple[Any, Any]:
    """Return the expected and the actual result in the same form."""
    if case.plugin in ("nodename", "imagelocality"):
        raise Unsupported(f"the {case.plugin} plugin")
    if case.plugin.startswith("noderesources.") and case.stage in ("score", "config"):
        raise Unsupported("kube-scheduler's resource scoring strategies")
    if missing := [*unknown_fields, *missing_features(case)]:
        raise Unsupported(", ".join(dict.fromkeys(missing)))
    if case.expect_error:
        try:
            job("incoming", case.pod)
        except JobFileError:
            return "rejected", "rejected"
        return "rejected", "admitted"
    if not case.expect:
        raise ValueError("the case has no expected result")
    try:
        cluster = Cluster(case)
    except JobFileError as error:
        raise Unsupported(f"rejected at admission: {error.message}") from None
    if case.stage == "filter" and case.plugin in FILTERS:
        return _filter(case, cluster)
    if case.stage == "score" and case.plugin in SCORES:
        return _score(case, cluster)
    if case.stage in ("dry_run", "select", "preempt") and case.plugin == "preemption":
        return _preempt(case, cluster)
    raise ValueError(f"there is no plugin {case.plugin} with a stage {case.stage}")


def _slots(case: Case, cluster: Cluster) -> list[int]:
    """Return the node of each expectation: by name, or by position if names repeat."""
    if len(set(cluster.names)) < len(cluster.names):
        return list(range(len(case.expect)))
    return [cluster.names.index(row["node"]) for row in case.expect]


def _filter(case: Case, cluster: Cluster) -> tuple[Any, Any]:
    world = cluster.state.cluster_view()
    request = request_for(cluster.incoming, world.resources)
    results = filters.node_masks(world, request, world.used)
    results += [combined_mask(sieves, len(world)) for sieves in filters.workload_filters(world, request)]
    passes = dict(zip(filters.filter_names(request), results, strict=True))
    names = [*FILTERS[case.plugin], *(request.extended if case.plugin == "noderesources.fit" else ())]
    expected, got = [], []
    for slot, row in zip(_slots(case, cluster), case.expect, strict=True):
        failed = [name for name in names if not passes[name][slot]]
        expected.append({"node": row["node"], "feasible": row["feasible"]})
        got.append({"node": row["node"], "feasible": not failed})
        if row.get("insufficient") is not None:
            expected[-1]["insufficient"] = sorted(shortage["resource"] for shortage in row["insufficient"])
            got[-1]["insufficient"] = sorted("pods" if name == "pids" else name for name in failed)
    return expected, got


def _score(case: Case, cluster: Cluster) -> tuple[Any, Any]:
    world = cluster.state.cluster_view()
    request, nodes = request_for(cluster.incoming, world.resources), filters.node_metadata(world)
    parts = {
        "untainted": scores.untainted(world, request),
        **constraints.node_preference_scores(nodes, request, scores.UNIT),
        **constraints.workload_preference_scores(
            nodes, request, world.workloads or WorkloadIndex(), np.arange(len(world)) < len(case.nodes), SCALE
        ),
    }
    part = parts.get(SCORES[case.plugin], np.zeros(len(world), dtype=np.int64))

    def rows(values: list[int]) -> list[dict[str, Any]]:
        key = "score"
        if case.plugin in RANKED:
            key, values = "rank", [1 + sum(other > value for other in values) for value in values]
        return [{"node": row["node"], key: value} for row, value in zip(case.expect, values, strict=True)]

    return rows([row["score"] for row in case.expect]), rows(part[_slots(case, cluster)].tolist())


def _preempt(case: Case, cluster: Cluster) -> tuple[Any, Any]:
    candidates = range(len(case.nodes))
    if case.stage == "dry_run":
        plans = [_plan(cluster, [slot]) for slot in candidates]
        expected = {row["node"]: sorted(row["victims"]) for row in case.expect["candidates"]}
        return expected, {node: victims for node, victims in plans if victims}
    node, victims = _plan(cluster, candidates)
    if case.stage == "select":
        return case.expect, node
    return {**case.expect, "victims": sorted(case.expect["victims"])}, {"nominated": node, "victims": victims}


def _plan(cluster: Cluster, slots: Sequence[int]) -> tuple[str | None, list[str]]:
    """Run the planner with only these nodes connected. Return the node on which it preempts, and the victims."""
    names = cluster.state.cluster_view().names
    absent = [name for slot, name in enumerate(names) if slot not in slots]
    for placement in Planner(cluster.state).plan(NOW_MS, absent=absent).placements:
        if placement.victims:
            victims = sorted(cluster.pods[allocation] for allocation, _ in placement.victims)
            return cluster.names[names.index(placement.node)], victims
    return None, []

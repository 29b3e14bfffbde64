"""Placement test cases for details that are easy to get wrong, one rule or part of a rule per case.

As in `cases`, the results are derived by hand from the Kubernetes documentation.
"""

from __future__ import annotations

from typing import Any

from tests.conformance.cases import (
    APP,
    BY_FIT,
    EVENLY,
    HOLDING,
    NEVER,
    NO,
    PREEMPTING,
    RACKED,
    RATHER_NEAR_WEB,
    WEB,
    ZONED,
    apart_from,
    asks,
    case,
    filtered,
    held,
    is_in,
    on,
    scored,
)


def evenly(**more: Any) -> dict[str, Any]:
    return {"labels": WEB, "topologySpread": [{**EVENLY, "whenUnsatisfiable": "DoNotSchedule", **more}]}


def near(*terms: tuple[dict[str, Any], str]) -> dict[str, Any]:
    return {"pod": {"required": [{"labelSelector": selector, "topologyKey": key} for selector, key in terms]}}


AMOUNTS = [
    # A pod that requests none of a resource fits on a node that is overcommitted in that resource.
    filtered(
        "noderesources.fit",
        {"containers": asks(cpu=0, memory=1)},
        HOLDING[:1],
        [None],
        existing=[on("n1", containers=asks(cpu=1100))],
    ),
    # Containers add up, but an init container only has to fit by itself.
    filtered("noderesources.fit", {"containers": asks(cpu=600) * 2}, HOLDING[:1], [NO]),
    filtered("noderesources.fit", {"containers": asks(cpu=600), "initContainers": asks(cpu=600)}, HOLDING[:1], [None]),
    filtered("noderesources.fit", {"containers": asks(cpu=1), "initContainers": asks(cpu=1100)}, HOLDING[:1], [NO]),
]
SPREADING = [
    # Pods in another namespace do not count.
    filtered(
        "podtopologyspread",
        evenly(),
        ZONED,
        [None, None, NO, NEVER],
        existing=[on("a1", labels=WEB, namespace="x"), on("b1", labels=WEB)],
    ),
]
NEIGHBOURS = [
    # A matching pod exists, although in no rack, so the exception for the first pod of a group does not apply.
    filtered(
        "interpodaffinity",
        {"labels": WEB, "affinity": near((APP, "zone"), (APP, "rack"))},
        RACKED,
        [NEVER] * 3,
        existing=[on("x2", labels=WEB)],
    ),
    # A single pod must match all terms. One pod for each term is not enough.
    filtered(
        "interpodaffinity",
        {"affinity": near((APP, "zone"), (is_in("tier", "front"), "zone"))},
        ZONED,
        [NEVER] * 4,
        existing=[on("a1", labels=WEB), on("a2", labels={"tier": "front"})],
    ),
    filtered(
        "interpodaffinity",
        {"affinity": apart_from(APP, namespaces=["x"])},
        ZONED,
        [NO, NO, None, None],
        existing=[on("a1", labels=WEB, namespace="x"), on("b1", labels=WEB)],
    ),
    scored(
        "interpodaffinity",
        {"affinity": {"podAnti": RATHER_NEAR_WEB["pod"]}},
        ZONED,
        [0, 0, 100, 100],
        existing=[on("a1", labels=WEB)],
        normalized=True,
    ),
]


def chosen(where: str, existing: list[dict[str, Any]], cpu: int = 900, **more: Any) -> dict[str, Any]:
    """Return a case in which a pod that needs most of a node must preempt on one of two nodes."""
    wanted = {**PREEMPTING, "containers": asks(cpu=cpu)}
    return case(
        "preemption", "select", wanted, HOLDING, {"any_of_nodes": [where]}, existing=existing, args=BY_FIT, **more
    )


CHOICES = [
    # Only the start times of the highest-priority victims are compared, and the latest wins.
    chosen(
        "n1",
        [
            held(where, f"{where}-{priority}", 500, priority, startTimeNs=started)
            for where, priority, started in (("n1", 3, 5), ("n1", 0, 1), ("n2", 3, 4), ("n2", 0, 9))
        ],
    ),
]

CORNERS = [
    {**case, "id": f"corner/{case['id']}/{number}"}
    for number, case in enumerate([*AMOUNTS, *SPREADING, *NEIGHBOURS, *CHOICES])
]

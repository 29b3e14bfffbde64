from __future__ import annotations

from random import Random
from typing import Any, Final

AFFINITY_PERCENT: Final = 30
"""Percentage of seeds that have jobs with pod affinity or spread rules."""
TOPOLOGIES: Final = ("skerry/node", "zone")
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"


def draw_affinity_jobs(rng: Random, job: dict[str, Any]) -> list[dict[str, Any]]:
    """Draw job files with affinity and spread rules, based on `job`. Most seeds get none.

    ``host`` has no rules. ``guest`` has affinity to ``host``. ``hermit`` has anti-affinity to ``guest`` and itself.
    ``flock`` has affinity to itself. ``even`` has a hard spread constraint and possibly a soft one.
    """
    if rng.randrange(100) >= AFFINITY_PERCENT:
        return []
    common = job | {"nodeSelector": {}}
    drawn = {
        "host": _affinity("podAffinity"),
        "guest": _affinity("podAffinity", _term(rng, "host")),
        "hermit": _affinity("podAntiAffinity", _term(rng, "hermit"), _term(rng, "guest")),
        "flock": _affinity("podAffinity", _term(rng, "flock")),
        "even": {"topologySpreadConstraints": _spread(rng, "even")},
    }
    chosen = ["host", "guest", *rng.sample(("hermit", "flock", "even"), rng.randint(1, 3))]
    rng.shuffle(chosen)
    return [common | {"name": name, "replicas": rng.randint(1, 4)} | drawn[name] for name in chosen]


def _affinity(kind: str, *terms: dict[str, Any]) -> dict[str, Any]:
    return {"affinity": {kind: {_REQUIRED: list(terms)}}} if terms else {}


def _term(rng: Random, about: str) -> dict[str, Any]:
    return {"topologyKey": rng.choice(TOPOLOGIES), "labelSelector": _job_selector(about)}


def _spread(rng: Random, name: str) -> list[dict[str, Any]]:
    strict, loose = rng.sample(TOPOLOGIES, 2)
    hard = {"topologyKey": strict, "maxSkew": rng.choice((1, 1, 2)), "whenUnsatisfiable": "DoNotSchedule"}
    soft = {"topologyKey": loose, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    return [each | {"labelSelector": _job_selector(name)} for each in (hard, soft)[: rng.randint(1, 2)]]


def _job_selector(name: str) -> dict[str, Any]:
    return {"matchLabels": {"skerry/job": name}}

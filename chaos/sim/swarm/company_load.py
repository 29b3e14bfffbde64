from __future__ import annotations

from random import Random
from typing import Any, Final

PERCENT: Final = 30
"""Percentage of seeds that have jobs with pod affinity or spread rules."""
TOPOLOGIES: Final = ("skerry/node", "zone")
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"


def draw_company(dice: Random, job: dict[str, Any]) -> list[dict[str, Any]]:
    """Draw job files with affinity and spread rules, based on `job`. Most seeds get none.

    ``host`` has no rules. ``guest`` has affinity to ``host``. ``hermit`` has anti-affinity to ``guest`` and itself.
    ``flock`` has affinity to itself. ``even`` has a hard spread constraint and possibly a soft one.
    """
    if dice.randrange(100) >= PERCENT:
        return []
    common = job | {"nodeSelector": {}}
    drawn = {
        "host": _with("podAffinity"),
        "guest": _with("podAffinity", _term(dice, "host")),
        "hermit": _with("podAntiAffinity", _term(dice, "hermit"), _term(dice, "guest")),
        "flock": _with("podAffinity", _term(dice, "flock")),
        "even": {"topologySpreadConstraints": _spread(dice, "even")},
    }
    chosen = ["host", "guest", *dice.sample(("hermit", "flock", "even"), dice.randint(1, 3))]
    dice.shuffle(chosen)
    return [common | {"name": name, "replicas": dice.randint(1, 4)} | drawn[name] for name in chosen]


def _with(kind: str, *terms: dict[str, Any]) -> dict[str, Any]:
    return {"affinity": {kind: {_REQUIRED: list(terms)}}} if terms else {}


def _term(dice: Random, about: str) -> dict[str, Any]:
    return {"topologyKey": dice.choice(TOPOLOGIES), "labelSelector": _called(about)}


def _spread(dice: Random, name: str) -> list[dict[str, Any]]:
    strict, loose = dice.sample(TOPOLOGIES, 2)
    hard = {"topologyKey": strict, "maxSkew": dice.choice((1, 1, 2)), "whenUnsatisfiable": "DoNotSchedule"}
    soft = {"topologyKey": loose, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    return [each | {"labelSelector": _called(name)} for each in (hard, soft)[: dice.randint(1, 2)]]


def _called(name: str) -> dict[str, Any]:
    return {"matchLabels": {"skerry/job": name}}

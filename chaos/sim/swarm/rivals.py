from __future__ import annotations

from random import Random
from typing import Any, Final

PERCENT: Final = 20
"""Percentage of seeds with services that cannot share a node."""
LOUD: Final = {"loud": "yes"}
_APART: Final = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": LOUD}}


def draw_rivals(dice: Random, job: dict[str, Any]) -> list[dict[str, Any]]:
    """Maybe draw job files, based on `job`, that conflict through host ports or anti-affinity."""
    if dice.randrange(100) >= PERCENT:
        return []
    common = job | {"nodeSelector": {}, "replicas": 1, "priority": 0}
    files = []
    for number in range(dice.randint(4, 7)):
        file = common | {"name": f"r{number}"}
        if dice.random() < 0.5:
            ports = dice.sample((8080, 8081, 8082), 2)
            file["ports"] = [{"name": f"p{port}", "hostPort": port} for port in ports]
        else:
            file["labels"] = LOUD
            file["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [_APART]}}
        files.append(file)
    return files

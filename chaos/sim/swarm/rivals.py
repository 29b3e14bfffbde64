from __future__ import annotations

from random import Random
from typing import Any, Final

CONFLICT_PERCENT: Final = 20
"""Percentage of seeds with services that cannot share a node."""
EXCLUSIVE_LABELS: Final = {"loud": "yes"}
_EXCLUSIVE_TERM: Final = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": EXCLUSIVE_LABELS}}


def draw_conflicting_jobs(rng: Random, job: dict[str, Any]) -> list[dict[str, Any]]:
    """Maybe draw job files, based on `job`, that conflict through host ports or anti-affinity."""
    if rng.randrange(100) >= CONFLICT_PERCENT:
        return []
    common = job | {"nodeSelector": {}, "replicas": 1, "priority": 0}
    files = []
    for number in range(rng.randint(4, 7)):
        file = common | {"name": f"r{number}"}
        if rng.random() < 0.5:
            ports = rng.sample((8080, 8081, 8082), 2)
            file["ports"] = [{"name": f"p{port}", "hostPort": port} for port in ports]
        else:
            file["labels"] = EXCLUSIVE_LABELS
            file["affinity"] = {
                "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [_EXCLUSIVE_TERM]}
            }
        files.append(file)
    return files

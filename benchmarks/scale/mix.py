"""The jobs of the `mixed` run: services and batch jobs with ports, placement rules, unlike requests and priorities.

The shares are a plausible guess, not taken from a trace. Every job fits on a cluster that is not nearly full, so that
the run measures placing rather than waiting, and nothing is preempted.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from benchmarks.submit.load import SIZE_MAX

SHARES: Final = {"batch": 40, "pinned batch": 15, "worker": 10, "web": 20, "database": 10, "edge": 5}
"""The percentage of the jobs that are of each kind."""
CPU_MILLI: Final = (50, 100, 250, 500, 1000)
MEMORY_MIB: Final = (64, 128, 256, 512, 1024, 2048)
PRIORITIES: Final = (0, 0, 10, 100)
STATIC_PORTS: Final = range(10_000, 30_000)


class Mix:
    """Draw jobs for a cluster of `nodes` nodes. The sequence is the same in every run.

    With `run_time_s`, batch allocations succeed after that time. Otherwise they run until they are stopped.
    """

    def __init__(self, nodes: int, run_time_s: float = 0) -> None:
        self._batch_fields = {"command": ["sleep", f"{run_time_s:g}"]} if run_time_s else {}
        self._nodes = nodes
        self._rng = Random(0)  # noqa: S311  no secrets
        self._drawn = 0

    def draw(self) -> dict[str, Any]:
        """Return the fields of the next job file."""
        rng = self._rng
        self._drawn += 1
        (kind,) = rng.choices(list(SHARES), list(SHARES.values()))
        requests = {"cpu": f"{rng.choice(CPU_MILLI)}m", "memory": f"{rng.choice(MEMORY_MIB)}Mi"}
        labels = {"app": f"app-{self._drawn}"}
        return {
            "kind": "batch" if kind.endswith("batch") else "service",
            "replicas": min(rng.randint(1, SIZE_MAX), self._nodes),  # some kinds need a node per allocation
            "resources": {"requests": requests},
            "priority": rng.choice(PRIORITIES),
            "labels": labels,
            **(self._batch_fields if kind.endswith("batch") else {}),
            **self._rules(kind, {"labelSelector": {"matchLabels": labels}}),
        }

    def _rules(self, kind: str, own_allocations: dict[str, Any]) -> dict[str, Any]:
        required = "requiredDuringSchedulingIgnoredDuringExecution"
        on_ssd = {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}
        match kind:
            case "pinned batch":
                return {"affinity": {"nodeAffinity": {required: {"nodeSelectorTerms": [on_ssd]}}}}
            case "web":
                spread = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", **own_allocations}
                return {"ports": [{"name": "http", "containerPort": 8080}], "topologySpreadConstraints": [spread]}
            case "database":
                preferred = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 10, "preference": on_ssd}]}
                apart = {required: [{"topologyKey": "kubernetes.io/hostname", **own_allocations}]}
                affinity = {"nodeAffinity": preferred, "podAntiAffinity": apart}
                return {"ports": [{"name": "sql", "containerPort": 5432}], "affinity": affinity}
            case "edge":
                return {"ports": [{"name": "https", "hostPort": STATIC_PORTS[self._drawn % len(STATIC_PORTS)]}]}
        return {}

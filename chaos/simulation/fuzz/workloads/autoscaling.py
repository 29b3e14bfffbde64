"""An autoscaled service, two gateways that report its load, and a user who keeps editing it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Any, Final

from chaos.backends import paths
from chaos.backends.protocols import Api, NoResponse, NotSent
from chaos.simulation.fuzz.plan import AUTOSCALED_LEVEL_MS, AutoscaledLoad

JOB: Final = "elastic"
REQUESTS_PER_REPLICA: Final = 10
REPORT_MS: Final = 500
EDIT_S: Final = 0.02
EDITS_MAX: Final = 60
TIMEOUT_S: Final = 0.4


def job_file(*, cpu: bool, deadline_s: int = 600) -> dict[str, Any]:
    """Return the service. A simulated workload uses 0.1 cores, so CPU alone would always shrink it."""
    metrics = [{"name": "requests", "averageValue": REQUESTS_PER_REPLICA}, {"name": "cpu", "averageValue": 1}]
    return {
        "name": JOB,
        "command": ["/bin/sim-run", "forever", "0", "obeys", "alone", "lean", "quiet"],
        "ports": [{"containerPort": 8080}],
        "replicas": 3,
        "resources": {"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}},
        "progressDeadlineSeconds": deadline_s,
        "autoscaling": {
            "minReplicas": 0,
            "maxReplicas": 4,
            "metrics": metrics[: 1 + cpu],
            "behavior": {"scaleDown": {"stabilizationWindowSeconds": 1}},
        },
    }


class AutoscalingWorkload:
    """Run an `AutoscaledLoad`. Requests are not retried: the next one goes to another replica."""

    def __init__(self, load: AutoscaledLoad | None, api: Api) -> None:
        self._load = load
        self._api = api
        self._turns = count()

    async def run(self) -> None:
        """Submit the job, and report its load until the last level has ended. Then remove one gateway."""
        if (load := self._load) is None:
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(self._submit(load, 0))
            for at_ms in range(0, len(load.levels) * AUTOSCALED_LEVEL_MS, REPORT_MS):
                if at_ms == load.edits_ms // REPORT_MS * REPORT_MS:
                    group.create_task(self._edit(load))
                requests = load.levels[at_ms // AUTOSCALED_LEVEL_MS] * REQUESTS_PER_REPLICA * REPORT_MS // 2000
                for gateway in ("g1",) if load.silent_ms[0] <= at_ms < load.silent_ms[1] else ("g1", "g2"):
                    services = [{"service": f"default/{JOB}", "requests": requests}] if requests else []
                    report = {"gateway": gateway, "interval_ms": REPORT_MS, "services": services}
                    group.create_task(self._post(paths.TRAFFIC, report))
                await asyncio.sleep(REPORT_MS / 1000)
        await self._post(paths.join(paths.GATEWAYS, "g2", "remove"), {})

    async def _edit(self, load: AutoscaledLoad) -> None:
        """Change the job so often that some change is committed between a decision and its command."""
        async with asyncio.TaskGroup() as group:
            for number in range(1, EDITS_MAX + 1):
                group.create_task(self._submit(load, number))
                await asyncio.sleep(EDIT_S)

    async def _submit(self, load: AutoscaledLoad, number: int) -> None:
        job = job_file(cpu=load.cpu, deadline_s=600 + number)
        await self._post(paths.JOBS, {"job": job, "request_id": f"{JOB}.{number}"})

    async def _post(self, path: str, body: dict[str, Any]) -> None:
        replica = self._api.replicas[next(self._turns) % len(self._api.replicas)]
        with suppress(NotSent, NoResponse):
            await self._api.request(replica, path, body=body, timeout_s=TIMEOUT_S)

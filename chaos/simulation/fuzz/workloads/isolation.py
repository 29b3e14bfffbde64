"""An operator who raises and lowers a namespace's minimum isolation while a user submits a job that is too weak."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final

from chaos.backends import paths
from chaos.backends.protocols import Api, NoResponse, NotSent

NAMESPACE: Final = "guarded"
STEP_S: Final = 0.5
TIMEOUT_S: Final = 0.4
JOB: Final = {
    "name": "weak",
    "namespace": NAMESPACE,
    "command": ["/bin/sim-run", "forever", "0", "obeys", "alone", "lean", "quiet"],
    "resources": {"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}},
}


class IsolationWorkload:
    """Run steps: ``submit``, ``auto``, ``stop``, or an isolation level to set. Requests are not retried."""

    def __init__(self, steps: tuple[str, ...], api: Api) -> None:
        self._steps = steps
        self._api = api

    async def run(self) -> None:
        """Send each step to the next replica."""
        for number, step in enumerate(self._steps):
            path, body = _request(step, f"{NAMESPACE}.{number}")
            replica = self._api.replicas[number % len(self._api.replicas)]
            with suppress(NotSent, NoResponse):
                await self._api.request(replica, path, body=body, timeout_s=TIMEOUT_S)
            await asyncio.sleep(STEP_S)


def _request(step: str, request_id: str) -> tuple[str, dict[str, Any]]:
    if step == "stop":
        return paths.join(paths.JOBS, NAMESPACE, "weak", "stop"), {"request_id": request_id}
    if step in ("submit", "auto"):
        job = JOB | {"runtimeClassName": "auto"} if step == "auto" else JOB
        return paths.JOBS, {"job": job, "request_id": request_id}
    return paths.join(paths.NAMESPACES, NAMESPACE), {"minimum_isolation": step}

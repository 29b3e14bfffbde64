"""Two clients that apply, prune and remove overlapping applications, beside a config map that belongs to neither.

The check ``application-ownership`` fails if that config map is ever read as changed or removed.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from itertools import count
from typing import Any, Final

from chaos.backends import paths
from chaos.backends.protocols import Api, ApiResponse, NoResponse, NotSent
from chaos.simulation.fuzz.plan import ApplicationStep
from chaos.simulation.fuzz.report import Failure
from chaos.simulation.fuzz.workloads.isolation import JOB
from scheduler.model.responses.secrets import ObjectValuesResponse

CHECKER: Final = "application-ownership"
NAMESPACE: Final = "applied"
FOREIGN_PATH: Final = paths.join(paths.CONFIG_MAPS, NAMESPACE, "foreign")
STEP_S: Final = 0.5
TIMEOUT_S: Final = 1.0


class ApplicationWorkload:
    """Run the steps in pairs, whose requests race. Requests are not retried, and each goes to the next replica."""

    def __init__(self, steps: tuple[ApplicationStep, ...], api: Api) -> None:
        self._steps = steps
        self._api = api
        self._turns = count()
        self.failures: list[Failure] = []

    async def run(self) -> None:
        """Create the foreign config map. Once that is acknowledged, run the remaining steps."""
        exists = False
        for number in range(0, len(self._steps), 2):
            if exists:
                pair = enumerate(self._steps[number : number + 2], start=number)
                await asyncio.gather(*(self._send(*_request(step, position)) for position, step in pair))
                await self._check()
            else:
                response = await self._send(FOREIGN_PATH, {"data": _data("user")})
                exists = response is not None and response.status in (200, 201)
            await asyncio.sleep(STEP_S)

    async def _check(self) -> None:
        response = await self._send(paths.join(FOREIGN_PATH, "values"))
        if response is None:
            return
        if response.status == 200:
            is_lost = response.decode(ObjectValuesResponse).data != {"author": b"user"}
        else:
            is_lost = response.error_code == "no-such-object"
        if is_lost and not self.failures:
            detail = "an application changed or removed a config map that it neither created nor adopted"
            self.failures.append(Failure(CHECKER, detail))

    async def _send(self, path: str, body: Any = None) -> ApiResponse | None:
        """Return the next replica's response, or None if there is none."""
        replica = self._api.replicas[next(self._turns) % len(self._api.replicas)]
        try:
            response = await self._api.request(replica, path, body=body, timeout_s=TIMEOUT_S)
        except (NotSent, NoResponse):
            return None
        assert response.status not in (400, 500), f"{path}: {response.document}"
        return response


def _request(step: ApplicationStep, number: int) -> tuple[str, dict[str, Any]]:
    if not step.objects:
        return paths.join(paths.APPLICATIONS, NAMESPACE, step.application, "remove"), {}
    names = {"kind": "config-map", "namespace": NAMESPACE}
    job = JOB | {"namespace": NAMESPACE, "name": "idle", "replicas": 0}
    return paths.APPLY, {
        "request_id": f"{NAMESPACE}.{number}",
        "application": f"{NAMESPACE}/{step.application}",
        "prune": True,
        "jobs": [{"job": job}] if "job" in step.objects else [],
        "objects": [names | {"name": name, "data": _data(step.application)} for name in step.objects if name != "job"],
    }


def _data(author: str) -> dict[str, str]:
    return {"author": b64encode(author.encode()).decode()}

"""Clients that are bound to one replica each, and edit available jobs on every side of a split."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final

from chaos.backends import paths
from chaos.backends.protocols import Api, ApiResponse, Emitter, NoResponse, NotSent
from chaos.faults.engine import Engine
from chaos.faults.steps import ScheduledFault
from chaos.simulation.cluster import SimCluster
from chaos.simulation.fuzz.splits import AvailableLoad, Interruption
from chaos.simulation.fuzz.workloads.clients import RETRY_S, should_retry, traced_call
from chaos.simulation.fuzz.workloads.generator import Call
from cluster.runtime.clock import Wakeup
from scheduler.model.responses.tokens import TokenCreatedResponse

MERGE_WAIT_S: Final = 15.0
MERGE_POLL_S: Final = 0.02


class AvailableWorkload:
    """Make the calls of an `AvailableLoad`, and interrupt the merge.

    Args:
        api: Has the administrator's token.
        with_token: Returns an API client that uses another token.
    """

    def __init__(
        self,
        load: AvailableLoad | None,
        api: Api,
        with_token: Callable[[str], Api],
        cluster: SimCluster,
        engine: Engine,
        trace: Emitter,
    ) -> None:
        self._load = load or AvailableLoad(())
        self._api = self._holder = api
        self._with_token = with_token
        self._cluster = cluster
        self._engine = engine
        self._trace = trace

    async def run(self) -> None:
        """Make each call at its planned time, and wait for all of them."""
        loop, load = asyncio.get_running_loop(), self._load
        start = loop.time()
        async with asyncio.TaskGroup() as group:
            if load.with_token:
                group.create_task(self._issue_and_revoke(start + load.revoke_ms / 1000))
            if load.interruption is not None:
                group.create_task(self._interrupt(load.interruption))
            for call in load.calls:
                await asyncio.sleep(start + call.at_ms / 1000 - loop.time())
                group.create_task(self._execute(call))

    async def _execute(self, call: Call) -> None:
        """Try a call twice on its replica. With `twice`, repeat it on the next one, which may be on another side."""
        api, replicas = self._holder if call.request in self._load.with_token else self._api, self._api.replicas
        phase, _, code = await traced_call(api, self._trace, call, call.replica)
        if should_retry(phase, code):
            await asyncio.sleep(RETRY_S)
            await traced_call(api, self._trace, call, call.replica)
        if call.twice:
            await traced_call(api, self._trace, call, replicas[replicas.index(call.replica) - 1])

    async def _issue_and_revoke(self, revoke_s: float) -> None:
        response = await self._post(paths.TOKENS, {"name": "editor", "scope": "submit"})
        if response is not None:
            issued = response.decode(TokenCreatedResponse)
            self._holder = self._with_token(issued.token)
            await asyncio.sleep(revoke_s - asyncio.get_running_loop().time())
            await self._post(paths.join(paths.TOKENS, issued.id, "revoke"), {})

    async def _post(self, path: str, body: dict[str, Any]) -> ApiResponse | None:
        """Return the first successful response of any replica, or None."""
        for replica in self._api.replicas:
            with contextlib.suppress(NotSent, NoResponse):
                response = await self._api.request(replica, path, body=body, timeout_s=1.0)
                if response.status in (200, 201):
                    return response
        return None

    async def _interrupt(self, planned: Interruption) -> None:
        await asyncio.sleep(planned.after_ms / 1000)
        # A merge ends within two round trips of its commit, so polling alone would often miss it.
        applied = Wakeup()
        self._cluster.on_applied.append(applied.set)
        deadline_s = asyncio.get_running_loop().time() + MERGE_WAIT_S
        while asyncio.get_running_loop().time() < deadline_s:
            views = self._cluster.views(self._cluster.replicas)
            fork = next((view.fork for view in views if view.name == planned.replica), None)
            if fork is None:
                return
            is_committed = any(view.state.store.merges.merged_upto(fork.origin) >= fork.first for view in views)
            is_active = any(view.is_provisional for view in views if view.name == planned.replica)
            if not is_active and (is_committed or not planned.committed):
                await self._engine.run([ScheduledFault.of("during-merge", planned.fault)])
                return
            await applied.wait(MERGE_POLL_S)

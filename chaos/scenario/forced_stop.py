"""Cut the grace period short in a run that ends early. A job can ask for an hour, and ignore SIGTERM."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection
from typing import Final

from chaos.backends.protocols import Workloads
from chaos.errors import ChaosError
from chaos.scenario.interruption import Interruption
from cluster.faults.effects import NodeEffect

GRACE_S: Final = 5.0


@contextlib.asynccontextmanager
async def killing_if_interrupted(
    workloads: Workloads | None, run: str, jobs: Collection[str], interruption: Interruption
) -> AsyncIterator[None]:
    """Kill the jobs' allocations if the run is interrupted, and the block that stops them takes longer than `GRACE_S`.

    Merely giving up the wait would leave their volumes and secrets in the cluster.
    """
    if workloads is None:
        yield
        return
    fault = f"{run}-stop"
    targets: list[str] = []

    async def kill() -> None:
        await asyncio.sleep(GRACE_S)
        while not interruption.is_requested:  # noqa: ASYNC110 - a signal handler sets it
            await asyncio.sleep(1)
        with contextlib.suppress(ChaosError):  # the block reports what it could not stop
            running = (member.id for member in await workloads.allocations() if not member.is_stale)
            targets.extend(id for id in running if id.rpartition(".")[0] in jobs)
            await workloads.hold(fault, targets, NodeEffect(killed=True), None)

    killing = asyncio.create_task(kill())
    try:
        yield
    finally:
        killing.cancel()
        await asyncio.wait([killing])
        if targets:
            await workloads.heal(fault)

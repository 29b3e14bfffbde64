"""Fetch a run's images before its clock starts, and report those of a foreign architecture."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from agents.faults.protocol import PrefetchReport
from chaos.backends.protocols import Workloads
from chaos.errors import ChaosError, FaultUnsupported
from chaos.progress import Detail
from chaos.system.connections import excerpt
from chaos.system.waiting import Reminders
from scheduler.model.containers.images import ForeignImage, ImageRequest

PROGRESS_INTERVAL_S: Final = 5.0


def emulation_note(foreign: ForeignImage) -> str:
    """Return the note on an emulated image. Raises FaultUnsupported if the node has refused it."""
    if foreign.refusal:
        raise FaultUnsupported(f"cannot run {foreign.image}: {foreign.refusal}", hint=foreign.hint)
    effect = "it is slower, and the emulator can cause or hide failures"
    return f"{foreign.image} is for {foreign.architecture} and runs under emulation: {effect}"


async def prefetch(workloads: Workloads, requests: Iterable[ImageRequest], say: Callable[[str], None]) -> list[str]:
    """Put images on every node, and return notes for the result.

    A failure is only a note: a step may apply a missing image on purpose, and only a job can use its pull secrets.

    Raises:
        FaultUnsupported: No node can run an image's architecture.
    """
    notes = []
    for request in requests:
        reports = await _fetch_everywhere(workloads, request, say)
        errors = [report.error for report in reports if report.error]
        is_nowhere = len(errors) == len(reports)
        for report in reports:
            if report.foreign and (is_nowhere or not report.error):
                notes.append(emulation_note(report.foreign))
        if errors:
            notes.append(f"{request.image} was not on every node when the run began: {excerpt(errors[0].encode())}")
    return notes


async def _fetch_everywhere(
    workloads: Workloads, request: ImageRequest, say: Callable[[str], None]
) -> list[PrefetchReport]:
    """Return each node's final report. The nodes end a download that stalls, and delay each response."""
    say(Detail(f"fetching {request.image}"))
    reminders = Reminders(say, PROGRESS_INTERVAL_S)
    statuses: dict[str, str] = {}

    async def fetch(node: str) -> PrefetchReport:
        try:
            while not (report := await workloads.prefetch(node, request)).is_done:
                statuses[node] = report.status or "waiting for the registry"
                reminders.remind(f"fetching {request.image}: {min(statuses.values())}")  # a percentage sorts first
        except ChaosError as error:
            report = PrefetchReport(error=error.message)
        statuses.pop(node, None)
        return report

    return await asyncio.gather(*map(fetch, workloads.nodes))

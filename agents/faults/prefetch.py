"""Fetch the images that a run will need after its clock has started."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from agents.faults.protocol import PrefetchReport
from agents.images.hook import ImageHook
from agents.images.pull import PullFailed, WrongPlatform
from cluster.errors import TooManyRequests
from scheduler.model.containers.images import ForeignImage, ImageRequest

FETCHES_MAX: Final = 16
WAIT_S: Final = 1.0
ABANDONED_S: Final = 60.0


@dataclass(slots=True)
class _Fetch:
    task: asyncio.Task[PrefetchReport] = field(init=False)
    expiry: asyncio.TimerHandle | None = None
    status: str = ""


class Prefetcher:
    """Run each fetch for as long as a harness keeps asking for it."""

    def __init__(self, images: ImageHook) -> None:
        self._images = images
        self._fetches: dict[ImageRequest, _Fetch] = {}

    async def poll(self, request: ImageRequest, uid_base: int) -> PrefetchReport:
        """Begin or continue a fetch, and wait briefly for its end. Raises TooManyRequests."""
        fetch = self._fetches.get(request)
        if fetch is None:
            if len(self._fetches) >= FETCHES_MAX:
                raise TooManyRequests(f"{FETCHES_MAX} images are already being fetched", hint="try again later")
            fetch = self._fetches[request] = _Fetch()
            fetch.task = asyncio.create_task(self._run(request, uid_base, fetch))
        if fetch.expiry:
            fetch.expiry.cancel()
        fetch.expiry = asyncio.get_running_loop().call_later(ABANDONED_S, self._forget, request, fetch)
        await asyncio.wait([fetch.task], timeout=WAIT_S)
        if not fetch.task.done():
            return PrefetchReport(is_done=False, status=fetch.status)
        self._forget(request, fetch)
        return fetch.task.result()

    def _forget(self, request: ImageRequest, fetch: _Fetch) -> None:
        fetch.task.cancel()
        if self._fetches.get(request) is fetch:
            del self._fetches[request]

    async def _run(self, request: ImageRequest, uid_base: int, fetch: _Fetch) -> PrefetchReport:
        try:
            image = await self._images.prefetch(request, uid_base, partial(setattr, fetch, "status"))
        except WrongPlatform as error:
            return PrefetchReport(error=str(error), foreign=error.describe(request.image))
        except (PullFailed, OSError, ValueError) as error:
            return PrefetchReport(error=str(error))
        return PrefetchReport(foreign=ForeignImage(request.image, image.architecture) if image.is_foreign else None)

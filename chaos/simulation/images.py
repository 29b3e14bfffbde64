"""The images of a simulated node. Nothing is pulled, but tags are pinned with the production protocol."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Final

from agents.prestart.hooks import Launch
from scheduler.model.agent_protocol import Key

DIGEST_VARIABLE: Final = "SIM_IMAGE_DIGEST"
"""Tells the oracles which image a process runs."""
PULL_S_MAX: Final = 0.5


class SimImages:
    """The prestart hook for containers that have an image. Implements `Hook`.

    A tag resolves to another digest at every pull, so only the revision's pin makes its attempts agree.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._cached: dict[str, None] = {}

    def names(self) -> tuple[str, ...]:
        """Return the images that the node has pulled."""
        return tuple(sorted(self._cached))

    async def prestart(self, launch: Launch) -> None:
        """See `Hook.prestart`."""
        name = launch.container.image
        if name is None:
            return
        if name not in self._cached:
            await asyncio.sleep(self._rng.uniform(0, PULL_S_MAX))
            self._cached[name] = None
        digest = launch.image_ids.get(name) or dict(launch.assignment.images).get(name)
        if digest == "":
            assert launch.pin_image is not None, "the pinning hook runs first"
            digest = await launch.pin_image(name, f"sha256:{self._rng.randbytes(32).hex()}")
        launch.image_ids[name] = digest or ""
        launch.env[DIGEST_VARIABLE] = f"{name}@{digest}"
        launch.spec |= {"driver": launch.driver, "rootfs": "/image"}

    async def collect(self, live: frozenset[Key]) -> None:
        """Do nothing: images take no space."""

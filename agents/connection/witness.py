"""Remember how far the cluster's log has come, so that the replicas notice if it goes back."""

from __future__ import annotations

import asyncio
import contextlib

import msgspec
import structlog

from agents.node.data_dir import DataDir
from cluster.runtime.clock import Wakeup
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.model.agent_protocol import LogPosition

log = structlog.get_logger(__name__)

SAVE_INTERVAL_S = 2.0
"""In a busy cluster, every confirmed heartbeat brings a new position, and each save costs two syncs."""
FLUSH_TIMEOUT_S = 1.0


class LogWitness:
    """The newest position that a replica has sent. It is saved, because a revert often restarts the agents too."""

    def __init__(self, data_dir: DataDir) -> None:
        self._data_dir = data_dir
        self.position = self._saved = _load(data_dir)
        self._changed = Wakeup()
        self._saving = asyncio.Lock()

    def observe(self, position: LogPosition | None) -> None:
        """Keep a position unless it is older, as one from a lagging replica may be."""
        known = self.position
        if position is None or position == known:
            return
        if known is None or (position.generation, position.index) >= (known.generation, known.index):
            self.position = position
            self._changed.set()

    async def run(self) -> None:
        """Save new positions until cancelled."""
        while True:
            await self._changed.wait()
            await self._save()
            await asyncio.sleep(SAVE_INTERVAL_S)

    async def flush(self) -> None:
        """Save the position before the agent exits, unless the disk hangs."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_TIMEOUT_S):
                await self._save()

    async def _save(self) -> None:
        async with self._saving:
            position = self.position
            if position == self._saved:
                return
            # A full or failing disk is reported as the node's condition, and the next position is saved again.
            with contextlib.suppress(OSError):
                await asyncio.to_thread(self._data_dir.write_position, msgspec.json.encode(position))
                self._saved = position


def _load(data_dir: DataDir) -> LogPosition | None:
    try:
        data = data_dir.read_position()
        return None if data is None else msgspec.json.decode(data, type=LogPosition)
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("ignoring the saved position of the log", why=str(error))
        return None

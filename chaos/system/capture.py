"""Collect a system's packets from the agents during a run, and write ``traffic.pcapng`` afterwards.

During the run, the batches go undecoded into an unnamed temporary file. That takes little CPU from the system, and a
harness that is killed leaves nothing behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import shutil
import tempfile
import weakref
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from agents.capture.clock import clock_id, now_us
from agents.capture.protocol import CaptureBatch, CaptureRequest, Record
from chaos.backends.protocols import Workloads
from chaos.errors import AgentRefused, ChaosError
from chaos.trace.members import member_name
from chaos.trace.packets.batches import NodeCoverage, describe
from chaos.trace.packets.model import Capture
from chaos.trace.packets.pcapng import write_capture
from chaos.trace.packets.selection import MemberTraffic

BYTES_MAX: Final = 320 << 20
"""Enough for the headers of a million TCP segments and as many acknowledgements, each seen at both ends."""
FILE_BYTES_PER_BATCH_BYTE_MAX: Final = 2
LEASE_MS: Final = 15_000
POLL_S: Final = 0.25
BACKLOG_POLL_S: Final = 0.05
STOP_TIMEOUT_S: Final = 5.0
GAPS_SHOWN_MAX: Final = 3

_TIME: Final = itemgetter(0)
_RECORDS: Final = msgspec.msgpack.Decoder(list[Record])


class TrafficRecorder:
    """Capture the packets of one namespace on all nodes. Failures become gaps or notes, and are never raised."""

    def __init__(self, workloads: Workloads, namespace: str, *, has_payloads: bool) -> None:
        self._workloads = workloads
        self._request = CaptureRequest(namespace, LEASE_MS, has_payloads)
        self._nodes = [NodeCoverage(name) for name in workloads.nodes]
        self._spool = _Spool()
        self._members: set[str] = set()
        self._hosting_nodes: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = asyncio.Event()
        self._since_us = self._until_us = 0

    async def start(self) -> None:
        """Return once every node records, or has failed to."""
        await asyncio.gather(*map(self._read, self._nodes))
        self._since_us = now_us()
        self._tasks = [asyncio.create_task(self._follow(node)) for node in self._nodes]

    async def stop(self) -> None:
        """Read the remaining packets, and end the capture."""
        if not self._tasks:
            return
        self._until_us = max(self._since_us, now_us())
        self._stopping.set()
        await asyncio.wait(self._tasks, timeout=STOP_TIMEOUT_S)
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        with contextlib.suppress(ChaosError):
            for allocation in await self._workloads.allocations():
                if allocation.id.startswith(f"{self._request.namespace}/"):
                    self._members.add(member_name(allocation.id))

    async def _follow(self, node: NodeCoverage) -> None:
        while not self._spool.failure:
            is_last = self._stopping.is_set()
            batch = await self._read(node)
            has_backlog = batch is not None and batch.covers[1] < batch.now_us
            has_all = batch is not None and node.clock.convert(*batch.covers)[1] >= self._until_us
            if is_last and (has_all or batch is None):
                break
            if has_backlog or is_last:
                await asyncio.sleep(BACKLOG_POLL_S)
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self._stopping.wait()
        node.failure = node.failure or self._spool.failure
        with contextlib.suppress(ChaosError):  # it ends with its lease
            await self._workloads.end_capture(node.name, self._request.namespace)

    async def _read(self, node: NodeCoverage) -> CaptureBatch | None:
        sent_us = now_us()
        try:
            batch = await self._workloads.read_capture(node.name, self._request)
        except ChaosError as error:
            advice = f" ({error.hint})" if isinstance(error, AgentRefused) else ""
            node.failure = node.failure or error.message + advice
            return None
        node.clock.add(sent_us, batch.now_us, now_us(), is_same_kernel=batch.clock_id == clock_id() != "")
        if self._spool.add(node.name, batch.packets):
            node.add(batch)
        for allocation, name in batch.placements:
            self._members.add(member_name(allocation))
            self._hosting_nodes.add(name)
        return batch

    def export(self, path: Path) -> list[str]:
        """Write the file after `stop`, and return notes on what it lacks. A million packets take several seconds."""
        if not self._until_us:
            return []
        unreached = sorted(self._hosting_nodes.difference(self._workloads.nodes))
        nodes = self._nodes + [NodeCoverage(name, f"{name} has no chaos endpoint") for name in unreached]
        info = describe(nodes, self._members, self._since_us, self._until_us)
        info = replace(info, has_payloads=self._request.has_payloads)
        frontends = [frontend for node in self._nodes for frontend in node.frontends()]
        node_addresses = [address for node in self._nodes for address in node.node_addresses]
        records = heapq.merge(*map(self._records, self._nodes), key=_TIME)
        try:
            _check_space(path.parent, FILE_BYTES_PER_BATCH_BYTE_MAX * self._spool.size_bytes)
            write_capture(path, Capture(info, MemberTraffic(info, frontends, node_addresses).select(records)))
        except (OSError, msgspec.MsgspecError) as error:
            return [f"{path.name} was not written: {error}"]
        finally:
            self._spool.close()
        reasons = list(dict.fromkeys(gap.why for gap in info.gaps))
        return [f"the packet capture has gaps: {'; '.join(reasons[:GAPS_SHOWN_MAX])}"] if reasons else []

    def _records(self, node: NodeCoverage) -> Iterator[Record]:
        offset_us = node.clock.offset_us
        for packets in self._spool.read(node.name):
            records = _RECORDS.decode(packets)
            for at_us, is_sent, size_bytes, data in sorted(records, key=_TIME):
                yield at_us - offset_us, is_sent, size_bytes, data


def _check_space(directory: Path, size_bytes: int, written_bytes: int = 0) -> None:
    """Raise OSError unless a file leaves half of the free space. The cluster and the verdict may need the same disk."""
    if size_bytes > (shutil.disk_usage(directory).free + written_bytes) // 2:
        raise OSError(f"{directory} has too little free space")


class _Spool:
    """The batches of all nodes. `failure` says why it takes no more."""

    def __init__(self) -> None:
        self.failure = ""
        self._file: IO[bytes] | None = None
        self.size_bytes = 0
        self._places: dict[str, list[tuple[int, int]]] = {}

    def add(self, node: str, packets: bytes) -> bool:
        if self.size_bytes + len(packets) > BYTES_MAX:
            self.failure = f"the capture reached its limit of {BYTES_MAX >> 20} MiB"
        if self.failure:
            return False
        try:
            _check_space(Path(tempfile.gettempdir()), self.size_bytes + len(packets), self.size_bytes)
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
                weakref.finalize(self, self._file.close)  # an interrupted run is not exported
            if self._file.write(packets) < len(packets):
                raise OSError("the temporary directory is full")
        except OSError as error:
            self.failure = f"the packets could not be stored: {error.strerror or error}"
            return False
        self._places.setdefault(node, []).append((self.size_bytes, len(packets)))
        self.size_bytes += len(packets)
        return True

    def read(self, node: str) -> Iterator[bytes]:
        for offset, size_bytes in self._places.get(node, ()):
            assert self._file is not None, "a batch was stored"
            self._file.seek(offset)
            yield self._file.read(size_bytes)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

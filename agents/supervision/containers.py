"""Track the init containers of a node's attempts, and all containers of its pods.

Each of them is an attempt of its own in the sandboxer, named ``ALLOCATION/CONTAINER`` and with the epoch of the
attempt that it belongs to. Fencing, the lease and adoption therefore apply to it, and the sandboxer's records tell a
restarted agent where to resume. The reconciler and the cluster never see these records.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.output import STREAMS
from agents.sandboxer.protocol import split_name
from scheduler.model.agent_protocol import Key
from scheduler.model.types import ExitReason

OUTPUT_BYTES_SHOWN = 160
"""How much of each stream's end a failure quotes."""


class InitFailed(Exception):
    """An init container or sidecar failed. The attempt ends with `reason` and this message.

    The message reaches the replicated state and the trace. With `confidential`, it does not quote the output.
    """

    def __init__(self, record: WorkloadRecord, *, confidential: bool = False) -> None:
        end = record.exit
        assert end is not None, "only an ended container can have failed"
        status = f"signal {end.signal}" if end.signal else f"code {end.code}"
        status = f"{end.reason} with {status}" if end.status_known else end.reason
        output = "see its logs, which may contain secrets" if confidential else _last_output(record)
        parts = (f"init container {split_name(record.allocation)[1]}", status, end.detail, output)
        super().__init__(": ".join(filter(None, parts)))
        interrupted = end.reason in (
            ExitReason.STOPPED,
            ExitReason.LEASE,
            ExitReason.LOST,
            ExitReason.NODE_FAULT,
            ExitReason.KILLED,
        )
        self.reason = ExitReason(end.reason) if interrupted else ExitReason.START_FAILED
        self.is_evicted = end.reason == ExitReason.EVICTED


def _last_output(record: WorkloadRecord) -> str:
    """Return the end of both streams as one printable line."""
    data = b""
    for stream in STREAMS:
        with suppress(OSError), open(os.path.join(record.output, stream), "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - OUTPUT_BYTES_SHOWN))
            data += file.read(OUTPUT_BYTES_SHOWN) + b"\n"
    lines = ("".join(filter(str.isprintable, line)).strip() for line in data.decode(errors="replace").splitlines())
    return " / ".join(filter(None, lines))


class ContainerRecords:
    """The newest sandboxer record of each container, by the attempt that it belongs to."""

    def __init__(self) -> None:
        self._records: dict[Key, dict[str, WorkloadRecord | None]] = {}
        """None stands for a start request without a response."""
        self._changes: dict[Key, asyncio.Event] = {}

    def observe(self, record: WorkloadRecord) -> bool:
        """Keep `record` and return True if it is a container's, and not the attempt's own."""
        allocation, container = split_name(record.allocation)
        if not container:
            return False
        records = self._records.setdefault((allocation, record.epoch), {})
        before = records.get(record.allocation)
        if before is None or before.sequence <= record.sequence:
            records[record.allocation] = record
        self.wake((allocation, record.epoch))
        return True

    def next_change(self, key: Key) -> asyncio.Event:
        """Return an event that is set at the attempt's next record or `wake`."""
        return self._changes.setdefault(key, asyncio.Event())

    def wake(self, key: Key) -> None:
        """Set the attempt's `next_change`."""
        if change := self._changes.pop(key, None):
            change.set()

    def of(self, key: Key) -> dict[str, WorkloadRecord]:
        """Return the attempt's records by the container's part of their names."""
        return {split_name(name)[1]: record for name, record in self._records.get(key, {}).items() if record}

    def starting(self, key: Key, name: str) -> None:
        """Note that a start request is about to be sent, so that a stop covers it."""
        self._records.setdefault(key, {}).setdefault(name, None)

    def names(self, key: Key) -> list[str]:
        """Return the sandboxer's names for the attempt's containers that may have started."""
        return list(self._records.get(key, ()))

    def due_run(self, key: Key, container: str) -> int | None:
        """Return the number of earlier runs if an init container must be started now, or else None."""
        record = self.of(key).get(container)
        if record is None:
            return 0
        if record.state == "starting":  # a start that is not durable may be rolled back
            return record.restarts
        return record.restarts + 1 if record.awaits_restart else None

    def live_names(self, key: Key) -> list[str]:
        """Return the names of the attempt's containers that have started and not exited."""
        return [name for name, record in self._records.get(key, {}).items() if record and record.exit is None]

    def running(self) -> dict[Key, bool]:
        """Return the attempts that have containers here, and for each whether one has not exited."""
        return {key: bool(self.live_names(key)) for key in self._records}

    async def wait(self, key: Key, name: str) -> WorkloadRecord:
        """Return a started container's record once it has exited."""
        records = self._records[key]
        while (record := records[name]) is None or record.exit is None:
            await self.next_change(key).wait()
        return record

    def forget(self, key: Key) -> list[str]:
        """Drop the attempt's records and return their names."""
        self._changes.pop(key, None)
        return list(self._records.pop(key, ()))

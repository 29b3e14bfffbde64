"""Cut the power of an experiment's disks, fill, corrupt or erase them, and say what that did.

The `FaultTable` kills the members and holds them back. The disks are touched only by a second request, which the
harness sends once every node has the fault. So all members die together, and no process sees a disk that has no power.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from random import Random
from typing import Final

from agents.errors import FaultFailed
from agents.faults.experiments import Experiments, Place
from agents.faults.protocol import DiskProof, ProcessFault
from agents.faults.table import FaultTable
from agents.faults.toolbox import INTERPRETERS
from agents.faults.volume_files import File, checksums, describe_losses, flip_bit, list_files
from agents.sandboxer import stop_reasons
from agents.sandboxer.protocol import directory_name, split_name
from agents.storage.volume_mounts import INITIALIZED

EXIT_TIMEOUT_S: Final = 20.0
EXIT_POLL_S: Final = 0.02
WRITEBACK_NS: Final = 30 * 10**9
"""The default of ``vm.dirty_expire_centisecs``: Linux writes older data back by itself."""
WRITTEN_BACK: Final = (
    "its whole volume was written back at or after its last write, by Linux's timer or by a `sync` on this machine; "
    "repeat the run, and if the system itself calls sync or syncfs, let it use fsync"
)
ITEMS_SHOWN: Final = 4
DAMAGED_FILES_MAX: Final = 100
ITEM_LENGTH_MAX: Final = 300
DISPOSABLE: Final = (
    "*.pid",
    "*/pid",
    "*.lock",
    "*.pyc",
    "*/hsperfdata_*",
    "/var/log/*",
    *INTERPRETERS,  # their mount points
    "/usr/bin/sh",
    "/etc/hosts",
    "/etc/hostname",
    "/etc/resolv.conf",
)
"""Files that hold no state. ``*.log`` and ``/tmp`` are not among them: Kafka's default for its data is both."""


class VolumeFaults:
    """The part of ``power``, ``full-disk``, ``bit-rot`` and ``wipe`` that concerns the disks."""

    def __init__(self, experiments: Experiments, table: FaultTable) -> None:
        self._experiments = experiments
        self._table = table
        self._applying: dict[str, asyncio.Task[dict[str, DiskProof]]] = {}

    async def check(self, fault: ProcessFault) -> None:
        """Raise FaultFailed unless the fault would touch only an experiment's disks, and only those of its targets."""
        records = await self._table.sandboxer().list()
        alive = {split_name(record.allocation)[0] for record in records if not record.exit or record.awaits_restart}
        # Not in the disks' thread: a kill must not wait for the work of an earlier fault.
        for allocation in fault.allocations:
            state = self._experiments.state(allocation)
            if not state.settings.has_disks or (fault.needs_loop_disk and not state.settings.loop_bytes):
                raise FaultFailed(f"{allocation} has no disk for this fault", hint="add the fault to its scenario")
            if allocation in state.members and (refusal := fault.refusal(allocation, state.volumes(allocation), alive)):
                raise FaultFailed(refusal, hint="change the fault's target")

    async def apply(self, fault_id: str, allocations: Sequence[str]) -> dict[str, DiskProof]:
        """Act on the disks of these targets. A repeated call only returns the proofs again. Raises SkerryError."""
        active = self._table.faults()
        self._applying = {id: task for id, task in self._applying.items() if id in active or not task.done()}
        if fault_id not in self._applying:
            # After a restart or an expired lease, this agent cannot know whether the damage has been done.
            fault = self._table.uninterrupted(fault_id)
            if fault is None or not fault.on_volumes:
                raise FaultFailed("the fault ended before it reached the disks", hint="repeat the run")
            targets = [allocation for allocation in fault.allocations if allocation in allocations]
            self._applying[fault_id] = asyncio.create_task(self._apply(fault, targets))
        return await asyncio.shield(self._applying[fault_id])

    async def finish(self, fault_id: str) -> dict[str, DiskProof]:
        """Wait until a fault's members may start, and return the proofs that only its end can give."""
        task, fault = self._applying.get(fault_id), self._table.uninterrupted(fault_id)
        if task is None:
            return {}
        await asyncio.wait([task])
        if task.exception() or fault is None or not fault.effect.disk_full:
            return {}
        return await self._experiments.work(
            lambda: {name: self._with_unreached(name, proof, fault) for name, proof in task.result().items()}
        )

    async def _apply(self, fault: ProcessFault, allocations: list[str]) -> dict[str, DiskProof]:
        await self.check(fault)
        allocations = [name for name in allocations if name in self._experiments.state(name).members]
        if fault.effect.disk_full:
            await self._experiments.update_ballast()
            return await self._experiments.work(lambda: {name: self._prove_full(name) for name in allocations})
        await self._wait_for_exits(fault.allocations)
        proofs = await self._experiments.work(lambda: self._damage(fault, allocations))
        if fault.action.wipe:
            await self._experiments.update_ballast()
            await self._initialize_again(allocations)
        return proofs

    async def _wait_for_exits(self, allocations: Sequence[str]) -> None:
        for _ in range(round(EXIT_TIMEOUT_S / EXIT_POLL_S)):
            records = await self._table.sandboxer().list()
            running = {split_name(record.allocation)[0] for record in records if not (record.exit or record.is_pod)}
            if running.isdisjoint(allocations):
                return
            await asyncio.sleep(EXIT_POLL_S)
        raise FaultFailed(f"the members did not exit within {EXIT_TIMEOUT_S:g} s", hint="is the node's disk stuck?")

    async def _initialize_again(self, allocations: Sequence[str]) -> None:
        """End the attempts whose init containers may have prepared the erased volumes. A restart would skip them."""
        client = self._table.sandboxer()
        for record in await client.list():
            name = record.allocation
            if name in allocations and self._experiments.state(name).members[name].needs_init:
                attempt = self._experiments.directory / "volumes" / "empty" / directory_name(name, record.epoch)
                (attempt / INITIALIZED).unlink(missing_ok=True)
                reason = stop_reasons.KILLED if record.is_pod else stop_reasons.FINISHED
                await client.stop(name, record.epoch, grace_s=0, reason=reason)

    def _damage(self, fault: ProcessFault, allocations: list[str]) -> dict[str, DiskProof]:
        # Targets may share a disk, which must be damaged only once.
        places = {place.source: place for name in allocations for place in self._places(name)}.values()
        for place in places:
            place.disk.open(Path(place.volume))
        before = {name: self._files(name) for name in allocations}
        if fault.action.flip_bit:
            return {name: _corrupt(before[name], fault, name) for name in allocations}

        if fault.action.wipe:
            for place in places:
                place.disk.reset(Path(place.volume))
            proofs = {name: DiskProof(_describe_erased(before[name])) for name in allocations}
        else:
            sums = {name: checksums(self._written(name, "disk")) for name in allocations}
            cut_ns = time.time_ns()
            since_ns = {place.disk.data: max(place.disk.clean_ns, cut_ns - WRITEBACK_NS) for place in places}
            writebacks_ns = {place.disk.data: place.disk.cut_power() for place in places}
            losses = {name: describe_losses(before[name], sums[name], self._files(name)) for name in allocations}
            proofs = {name: _prove_cut(before[name], losses[name], since_ns, writebacks_ns) for name in allocations}
        empty = DiskProof(problem="its volumes held no file")
        return {
            name: self._with_unreached(name, proofs[name] if before[name] else empty, fault) for name in allocations
        }

    def _prove_full(self, allocation: str) -> DiskProof:
        places = self._places(allocation)
        if not all(place.disk.is_filled for place in places):
            return DiskProof(problem="its volumes were not in use")
        usages = {place.target: os.statvfs(place.source) for place in places}
        texts = [f"{target} had {usage.f_bavail * usage.f_frsize:,} bytes free" for target, usage in usages.items()]
        return DiskProof(_some(texts))

    def _with_unreached(self, allocation: str, proof: DiskProof, fault: ProcessFault) -> DiskProof:
        """Add the files that a member has written outside its disks.

        A file that is kept can hide a missing sync, so the fault proves nothing. One that the restart discards cannot.
        """
        patterns = (*DISPOSABLE, *self._experiments.state(allocation).settings.disposable)

        def with_state(files: list[File]) -> list[str]:
            return [file.name for file in files if not any(fnmatchcase(file.name, pattern) for pattern in patterns)]

        try:
            kept, discarded = self._written(allocation, "kept"), self._written(allocation, "discarded")
            missed = with_state(kept)
            if fault.effect.disk_full and not self._written(allocation, "disk"):
                missed += with_state(discarded)
        except OSError as error:
            return DiskProof(proof.text, f"its files could not be listed: {error}", damaged=proof.damaged)
        problem = proof.problem
        if missed:
            problem = (
                f"it did not reach {_some(missed)}; "
                "put such files on a volume, or list them in system.disposable if they hold no state"
            )
        others = [file.name for file in (*kept, *discarded) if file.name not in (*missed[:ITEMS_SHOWN], *DISPOSABLE)]
        outside = f"written outside its volumes: {_some(others)}" if others else ""
        return DiskProof("; ".join(filter(None, (proof.text, outside))), problem, proof.is_idle, proof.damaged)

    def _places(self, allocation: str, kind: str = "disk") -> list[Place]:
        return self._experiments.state(allocation).members[allocation].writable(kind)

    def _files(self, allocation: str, kind: str = "disk") -> list[File]:
        files: dict[tuple[Path, str], File] = {}
        for place in self._places(allocation, kind):
            for file in list_files(Path(place.source), place.sub_path, place.target):
                # On a disk, only a file that was seen can prove damage. Elsewhere, an unseen one could hide a bug.
                if kind != "disk" or not file.is_unsearched:
                    files.setdefault((file.root, file.relative), file)
        return list(files.values())

    def _written(self, allocation: str, kind: str) -> list[File]:
        """Return the files that may have changed since the run's clock started."""
        since_ns = self._experiments.state(allocation).since_ns
        files = self._files(allocation, kind)
        return [file for file in files if file.is_unsearched or file.status.st_ctime_ns >= since_ns]


def _prove_cut(
    files: Sequence[File], losses: dict[str, str], since_ns: dict[Path, int], writebacks_ns: dict[Path, int]
) -> DiskProof:
    """Decide whether a power cut would have exposed a missing sync. A correct program loses nothing either.

    Args:
        since_ns: For each disk, the Unix time before which all writes were durable in any case.
        writebacks_ns: The result of each disk's `cut_power`.
    """
    written_ns: dict[Path, int] = {}
    for file in files:
        if file.status.st_ctime_ns >= since_ns[file.root]:
            written_ns[file.root] = max(file.status.st_ctime_ns, written_ns.get(file.root, 0))
    if not written_ns and not losses:
        return DiskProof("it had no recent write to lose", is_idle=True)
    is_hidden = any(last_ns <= writebacks_ns[disk] for disk, last_ns in written_ns.items())
    text = _some([f"{name} {change}" for name, change in losses.items()]) or "no unsynced data was found"
    damaged = {name[:ITEM_LENGTH_MAX]: losses[name] for name in list(losses)[:DAMAGED_FILES_MAX]}
    return DiskProof(text, WRITTEN_BACK if is_hidden else "", damaged=damaged)


def _corrupt(files: Sequence[File], fault: ProcessFault, allocation: str) -> DiskProof:
    pattern = fault.action.files or "*"
    anchored = pattern if pattern.startswith("/") else f"*/{pattern}"
    # Each run has another namespace, and the same seed should choose the same bit.
    rng = Random(f"{fault.seed}:{allocation.partition('/')[2]}")  # noqa: S311
    text = flip_bit([file for file in files if fnmatchcase(file.name, anchored)], rng)
    return DiskProof(text, "" if text else f"no file with data on its volumes matches {pattern}")


def _describe_erased(files: Sequence[File]) -> str:
    size_bytes = sum(file.status.st_size for file in files)
    return f"{size_bytes:,} bytes were erased, in {_some([file.name for file in files])}"


def _some(items: Sequence[str]) -> str:
    more = f" and {len(items) - ITEMS_SHOWN} more" if len(items) > ITEMS_SHOWN else ""
    return ", ".join(item[:ITEM_LENGTH_MAX] for item in items[:ITEMS_SHOWN]) + more

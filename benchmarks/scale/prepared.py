"""Start a cluster from a filled state, instead of placing every allocation through live replicas.

The state comes from applying the usual commands to one state machine. It is cached as an ordinary backup, which is
restored into the first replica's data directory. The other replicas then join.

``python -m benchmarks.scale.prepared CACHE NODES PER_NODE DATA_DIR`` does this and prints the `RestoreResult`. It is a
process of its own, so that the load generator's garbage collector never has to visit a large state.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import msgspec

from benchmarks.submit.cluster import ProcessExited
from benchmarks.submit.load import JOB
from benchmarks.submit.nodes import node_hello, node_name, prepared_subnet, running_status
from cluster.compatibility import RULES
from cluster.config.settings import Config
from cluster.runtime.disk import RealFile
from cluster.runtime.rng import SystemRng
from raft.messages import Base, Configuration, SnapshotHeader, encode_configuration
from raft.storage.snapshot_files import write_file
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.limits import largest_shares
from scheduler.model.networking.network import ClusterNetwork, allocation_addresses
from scheduler.server.restore import DirectoryOwner, RestoreResult, restore
from scheduler.state.snapshot import FORMAT
from scheduler.state.tables.nodes import DESCRIPTION_FIELDS

FILL_JOB_SIZE: Final = 500
FILL_JOB: Final[dict[str, Any]] = {"kind": "service", "resources": {"requests": {"cpu": "500m", "memory": "2Gi"}}}
_TERM: Final = 1


async def restore_prepared(cache: Path, nodes: int, per_node: int, data_dir: Path) -> RestoreResult:
    """Restore a filled state into `data_dir`, which is named after its replica. Build it first if `cache` lacks it.

    Raises:
        ProcessExited: The state could not be built or restored.
    """
    arguments = map(str, (cache, nodes, per_node, data_dir))
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", __name__, *arguments, stdout=pipe, stderr=pipe)
    try:
        result, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise ProcessExited(
            f"the filled state could not be prepared:\n{errors.decode()[-2000:]}",
            hint=f"if another commit wrote the backup in {cache}, delete it",
        )
    return msgspec.json.decode(result, type=RestoreResult)


class _Builder:
    """Fill a state with the jobs of the `fill` run. Their allocations go to the nodes in turn."""

    def __init__(self, nodes: int) -> None:
        self.state = FSM()
        self._now_ms = time.time_ns() // 1_000_000
        self._hellos = [node_hello(node_name(number), realistic=True) for number in range(nodes)]

    def register_nodes(self) -> None:
        """Register the nodes as they describe themselves, so that their sessions write nothing to the log."""
        self._apply(commands.SetNamespace("default", largest_shares(), (), 0, self._now_ms))
        table = self.state.store.nodes
        for number, hello in enumerate(self._hellos):
            fields = {name: getattr(hello, name) for name in ("node", "incarnation", "boot_id", *DESCRIPTION_FIELDS)}
            self._apply(commands.RegisterNode(**fields, time_ms=self._now_ms, network=ClusterNetwork()))
            subnet = table.entries[table.slot_of[hello.node]].subnet
            assert subnet == prepared_subnet(number), f"{hello.node} got the unexpected subnet {subnet!r}"

    def run_job(self, first: int, size: int) -> None:
        """Submit, place and start a job, when `first` allocations run already."""
        name, now_ms = f"fill-{first // FILL_JOB_SIZE + 1}", self._now_ms
        job = resolve_object({**JOB, **FILL_JOB, "name": name, "replicas": size})
        self._apply(commands.SubmitJob(job, name, -1, now_ms))
        epoch, table = self.state.index + 1, self.state.store.nodes
        placements, reports = [], []
        for ordinal in range(size):
            started, number = divmod(first + ordinal, len(self._hellos))
            hello, allocation = self._hellos[number], f"default/{name}.{ordinal}"
            entry = table.entries[table.slot_of[hello.node]]
            placements.append(commands.Placement(allocation, 1, 1, hello.node, entry.generation))
            status = running_status((allocation, epoch), allocation_addresses(entry.subnet), started)
            reports.append(commands.ReportStatus(hello.node, hello.incarnation, (status,), now_ms))
        self._apply(commands.Plan(tuple(placements), "n1", "bench", now_ms))
        self._apply(commands.ReportStatuses(tuple(reports), now_ms))

    def _apply(self, command: commands.Command) -> None:
        index = self.state.index + 1
        result = self.state.apply(index, _TERM, commands.encode(command, stamp_us=1000 * self._now_ms + index))
        assert not result.code, result
        assert not getattr(result, "refused", ()), result


def build_backup(path: Path, nodes: int, per_node: int) -> None:
    """Write the backup of a cluster whose nodes each run `per_node` allocations."""
    builder, total = _Builder(nodes), nodes * per_node
    builder.register_nodes()
    for first in range(0, total, FILL_JOB_SIZE):
        builder.run_job(first, min(FILL_JOB_SIZE, total - first))

    base = Base(builder.state.index, _TERM, 0)
    configuration = Configuration(cluster_id=SystemRng().token(16).hex(), generation=1, voters={})
    header = SnapshotHeader(base, base, base.index, encode_configuration(configuration))
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(f".{os.getpid()}")
    with closing(RealFile(os.open(unfinished, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600))) as file:
        write_file(file, header, builder.state.freeze().chunks())
    unfinished.replace(path)


def main() -> None:
    """Run the process."""
    gc.disable()  # nearly everything that it allocates stays in use
    cache, nodes, per_node, data_dir = sys.argv[1:]
    backup = Path(cache) / f"{nodes}-nodes-{per_node}-each-format-{FORMAT}-rules-{RULES}.skerry"
    if not backup.exists():
        build_backup(backup, int(nodes), int(per_node))
    owner = DirectoryOwner(Path(data_dir).name, "bench", Config().raft.segment_bytes)
    result = restore(backup, Path(data_dir), owner, SystemRng(), time.time_ns() // 1000)
    print(msgspec.json.encode(result).decode())


if __name__ == "__main__":
    main()

"""A replica on a small tmpfs that fills up and is then freed."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testbed.clusters.replicas import ProblemResponse, ReplicaCluster

pytestmark = pytest.mark.root

MOUNT = """
import ctypes, os
libc = ctypes.CDLL(None, use_errno=True)
def check(result):
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
where = os.environ["SKERRY_REPLICA_DATA_DIR"].encode()
os.makedirs(where, exist_ok=True)
CLONE_NEWNS, MS_REC, MS_PRIVATE = 0x20000, 0x4000, 1 << 18
check(libc.unshare(CLONE_NEWNS))
check(libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None))
check(libc.mount(b"tmpfs", where, b"tmpfs", 0, b"size=8m"))
"""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ReplicaCluster]:
    async with ReplicaCluster(tmp_path, 1, more={"SKERRY_RAFT_SEGMENT_BYTES": str(256 << 10)}) as cluster:
        cluster.replicas["n1"].before = MOUNT
        await cluster.start()
        await cluster.formed()
        yield cluster


def fill(path: Path) -> None:
    """Fill the disk with an unrelated file."""

    def write() -> None:
        with path.open("wb", buffering=0) as file:
            while file.write(bytes(4096)):
                pass

    with pytest.raises(OSError, match="No space left on device"):
        write()


async def refusal(cluster: ReplicaCluster, name: str) -> ProblemResponse | None:
    """Submit a large job, and return the API's error, if any."""
    try:
        await cluster.submit(name, via="n1", env={"TEXT": "x" * 16_000})
    except ProblemResponse as error:
        return error
    return None


async def test_a_full_disk_refuses_writes_serves_reads_and_recovers_by_itself(cluster: ReplicaCluster) -> None:
    process = cluster.replicas["n1"].process
    assert process is not None
    rubbish = Path(f"/proc/{process.pid}/root{cluster.settings('n1')['SKERRY_REPLICA_DATA_DIR']}") / "rubbish"
    fill(rubbish)
    accepted: list[str] = []
    while (refused := await refusal(cluster, f"j{len(accepted)}")) is None:
        accepted.append(f"default/j{len(accepted)}")
        assert len(accepted) < 100
    assert (refused.code, refused.outcome) == ("disk-full", "not-done")
    assert refused.problem["hint"]
    assert accepted, "what was allocated before is used"
    assert set(await cluster.jobs("n1")) == set(accepted), "reads are confirmed and answered"

    summary = (await cluster.call("GET", "/v1/status", via="n1"))["summary"]
    assert summary.startswith("unavailable; n1 cannot append")

    rubbish.unlink()

    async def takes_writes() -> bool:
        return await refusal(cluster, "after") is None

    await cluster.until(takes_writes)
    assert set(await cluster.jobs("n1")) == {*accepted, "default/after"}

    async def is_healthy() -> bool:
        return bool((await cluster.call("GET", "/v1/status", via="n1"))["healthy"])

    # The audit log is on the same disk, and its alert lasts until its next periodic write.
    await cluster.until(is_healthy)
    assert process.returncode is None, "it is the same process"

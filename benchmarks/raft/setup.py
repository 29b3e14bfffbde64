"""Build or install the systems that the Raft benchmark compares with."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from benchmarks.raft.peers import etcd, pysyncobj
from benchmarks.raft.run import Peers


async def prepare(directory: Path, progress: Callable[[str], None]) -> Peers:
    """Prepare etcd and PySyncObj in `directory`, and report progress and missing packages to `progress`."""
    notes: dict[str, str] = {}
    found: dict[str, Path | None] = {}
    for name, make in (("etcd", _etcd), ("pysyncobj", _pysyncobj)):
        try:
            found[name], notes[name] = await make(directory, progress)
        except RuntimeError as error:
            found[name], notes[name] = None, f"not measured: {error}"
            progress(f"{name} is not measured, and no ratio to it is printed: {error}")
    return Peers(found["etcd"], found["pysyncobj"], notes)


async def _etcd(directory: Path, progress: Callable[[str], None]) -> tuple[Path, str]:
    packages = etcd.missing()
    if packages:
        raise RuntimeError(f"install Debian's {' '.join(packages)} (apt-get install …)")
    progress("building the load on etcd; the first time takes minutes")
    return await etcd.build_load(directory), (
        f"etcd {await etcd.version()} of Debian, 3 members, each write synced; clientv3 at the leader, a connection for"
        " every 32 callers"
    )


async def _pysyncobj(directory: Path, progress: Callable[[str], None]) -> tuple[Path, str]:
    progress("installing PySyncObj from PyPI, aside")
    return await pysyncobj.install(directory), (
        f"PySyncObj {pysyncobj.RELEASE}, 3 members with journals, appendEntriesUseBatch off; it syncs nothing"
    )

"""What released commits stored, in ``tests/fixtures/releases/VERSION``. ``python -m tools.fixtures`` records it.

`tools.fixtures.cluster` describes the cluster. Beside its archive are ``backup.skerry`` and the files in ``jobs/``.
"""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from pathlib import Path

import msgspec

from cluster.runtime.disk import RealDisk
from raft.storage.identity import IDENTITY_NAME, Identity, with_inode, write_identity
from skerry.client.discovery import DEV_LOCK
from skerry.dev.origin import ORIGIN, mark_origin
from tools.fixtures.facts import Facts

RELEASES = Path(__file__).resolve().parents[1] / "fixtures/releases"


def releases() -> list[str]:
    """Return the versions that have a recorded cluster, oldest first."""
    versions = [archive.parent.name for archive in RELEASES.glob("*/cluster.tar.xz")]
    return sorted(versions, key=lambda version: tuple(map(int, version.split("."))))


def facts(version: str) -> Facts:
    """Return what the release's own command line reported just before its cluster was killed.

    Besides the keys of `tools.fixtures.facts.observe`, it has:

    - ``backup``: those same keys, from just before ``backup.skerry`` was taken;
    - ``events``, ``audit``: the rows of these commands;
    - ``snapshots``: the index of each replica's snapshot, or 0;
    - ``submitted``: the files of ``jobs/``, in the order of their submission;
    - ``token_values``: the API tokens by name;
    - ``volume_files``: the text of the file ``note`` in each volume.
    """
    recorded: Facts = json.loads((RELEASES / version / "facts.json").read_text())
    return recorded


def unpack_cluster(version: str, directory: Path) -> Path:
    """Make `directory` the release's ``skerry dev`` directory, as if that release had created it there, and return it.

    The replicas are ``n1`` to ``n3``, and the agents ``a1`` and ``a2``. The files keep their owners only for root.
    """
    directory.mkdir(parents=True, exist_ok=True)
    archive = RELEASES / version / "cluster.tar.xz"
    subprocess.run(["tar", "--extract", "--numeric-owner", "--file", archive, "-C", directory], check=True)
    # An upgrade happens in place, so undo what tells Skerry that this is a copy.
    for file in directory.glob(f"n*/{IDENTITY_NAME}"):
        with closing(RealDisk(file.parent)) as disk:
            write_identity(disk, with_inode(msgspec.json.decode(file.read_bytes(), type=Identity), disk.inode()))
    (directory / DEV_LOCK).unlink()
    (directory / DEV_LOCK).touch(0o600)
    if (directory / ORIGIN).exists():  # 0.3.0 had none
        mark_origin(directory)
    return directory

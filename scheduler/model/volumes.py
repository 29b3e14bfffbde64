"""What the cluster and a node tell each other about local volumes.

A volume is identified by its name and its *index*: the log index of the placement that bound it. The node stores the
index beside the files, so it can tell the volume from an earlier or later one of the same name.

A new volume is created in two steps. The node makes the directory and lists it in its inventory. The workload starts
only after the cluster has committed that. Starting at once would be faster, but a disk that failed before the report
would then leave a volume that was written to and that the cluster still takes for new.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

VOLUME_ID_PATTERN: Final = r"^[a-z0-9][a-z0-9-]{0,62}/[a-z0-9][a-z0-9.-]{0,139}$(?!\n)"
VolumeId = Annotated[str, Meta(pattern=VOLUME_ID_PATTERN)]
"""``namespace/name``."""
INDEX_MAX: Final = 1 << 62
ABSENT: Final = 0
"""In place of an index: the node has no files of that name."""
UNLABELLED: Final = 1
"""The index of files that have lost theirs, or that an operator has put there. No placement has this index."""
ENTRIES_MAX: Final = 1024
"""Volumes per heartbeat and per command."""
Entries = Annotated[tuple[tuple[VolumeId, Annotated[int, Meta(ge=0, le=INDEX_MAX)]], ...], Meta(max_length=ENTRIES_MAX)]
"""(volume ID, the index on the node's disk or `ABSENT`)."""


class VolumeState(StrEnum):
    """What the cluster knows about the files of a volume."""

    NEW = "new"
    """The files have not been created yet, so no workload has used them."""
    READY = "ready"
    MISSING = "missing"
    """The files existed, but the node no longer has them."""
    UNKNOWN = "unknown"
    """The node has them, but the cluster has no record of the volume, as after a restore."""


class AssignedVolume(Struct, frozen=True, gc=False, array_like=True):
    """A local volume of an assignment."""

    volume: str
    index: int
    was_created: bool
    """If true, the node must not create it. If false, the node must not start a workload on it."""


class InventoryUpdate(Struct, frozen=True, gc=False, array_like=True):
    """The changes in a node's volumes since its last update in this session. The first updates list all of them."""

    entries: Entries
    complete: bool
    """Whether the updates so far cover every volume, so that one that was not listed is absent."""

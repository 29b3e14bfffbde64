"""Encode catalog entries once for all readers, in parts that are small enough not to hold up the event loop."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, Final

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from scheduler.model.agent_protocol import FRAME_BYTES_MAX
from scheduler.model.networking.catalog import LISTS, CatalogUpdate, JobEntry, Policy, Service, paginate
from scheduler.model.networking.catalog_stream import CatalogBatch, pack

PAGE_BYTES_MAX: Final = FRAME_BYTES_MAX * 3 // 4
BATCH_BYTES_MAX: Final = 512 << 10
"""How much is compressed for one frame, unless a single part is larger: a few milliseconds of work."""
STEP_ENTRIES: Final = 500
"""How many entries are derived or encoded at a time: a few milliseconds of work."""
ITEMS_PER_ENTRY: Final = 16
"""This many jobs, ports or labels inside an entry are as much work as another entry."""
_BYTES_PER_ENTRY: Final = 256
"""This many bytes of a policy's encoded rules are as much work as another entry."""
_UNEVEN: Final = ("services", "policies", "jobs")
"""The lists whose entries differ much in size."""


class Part:
    """A part of an update, which is encoded when the first reader needs it."""

    def __init__(self, update: CatalogUpdate) -> None:
        self._update = update

    @cached_property
    def pages(self) -> list[CatalogUpdate]:
        """The pages of this part, with lists that are already in MessagePack."""
        pages = []
        for page in paginate(self._update, PAGE_BYTES_MAX):
            lists: dict[str, Any] = {name: Raw(msgspec.msgpack.encode(getattr(page, name))) for name in LISTS}
            pages.append(replace(page, **lists))
        return pages

    @cached_property
    def packed(self) -> list[tuple[bytes, int]]:
        """The compressed pages for `CatalogBatch.parts`, each with its size before compression."""
        encoded = map(msgspec.msgpack.encode, paginate(self._update, PAGE_BYTES_MAX))
        return [(pack(page), len(page)) for page in encoded]


class Delta:
    """The entries that changed after the feed's version `since`, as they are at `version`.

    It suits any reader between those versions, because applying an entry again does no harm.
    """

    def __init__(self, since: int, version: int, update: CatalogUpdate) -> None:
        self.since, self.version, self.index = since, version, update.index
        self.update = update
        self.size = sum(len(getattr(update, name)) for name in LISTS)
        self.size += sum(_extra_size(entry) for name in _UNEVEN for entry in getattr(update, name))
        self.parts = [Part(update)] if self.size <= STEP_ENTRIES else list(map(Part, _split(update)))


def _extra_size(entry: Service | Policy | JobEntry) -> int:
    """Return how many further entries a large one counts as."""
    if isinstance(entry, Service):
        return (len(entry.jobs) + len(entry.ports)) // ITEMS_PER_ENTRY
    if isinstance(entry, JobEntry) and entry.docker_names is None:
        return sum(map(len, (entry.labels, *entry.earlier_labels))) // ITEMS_PER_ENTRY
    return len(msgspec.msgpack.encode(entry)) // _BYTES_PER_ENTRY


def _split(update: CatalogUpdate) -> Iterator[CatalogUpdate]:
    for name in LISTS:
        entries = getattr(update, name)
        starts: Sequence[int] = range(0, len(entries), STEP_ENTRIES)
        if entries and name in _UNEVEN:
            sizes = list(accumulate((1 + _extra_size(entry) for entry in entries[:-1]), initial=0))
            starts = list(dict.fromkeys(bisect_left(sizes, size) for size in range(0, sizes[-1] + 1, STEP_ENTRIES)))
        for first, end in pairwise((*starts, len(entries))):
            yield CatalogUpdate(0, update.index, network=update.network, **{name: entries[first:end]})


def numbered(parts: list[Part], generation: int, index: int, since: int) -> Iterator[CatalogUpdate]:
    """Yield the pages of these parts as one update."""
    pages = ((page, part is not parts[-1] or page is not part.pages[-1]) for part in parts for page in part.pages)
    for number, (page, more) in enumerate(pages):
        yield replace(page, generation=generation, index=index, since=since, page=number, more=more)


def batched(parts: list[Part], header: CatalogBatch) -> Iterator[CatalogBatch]:
    """Yield these parts as the pages of one update. Only the last page confirms a subscription and withdraws names."""
    packed: list[bytes] = []
    page = page_bytes = 0
    for part in parts:
        for data, unpacked_bytes in part.packed:
            if packed and page_bytes + unpacked_bytes > BATCH_BYTES_MAX:
                yield replace(header, parts=tuple(packed), page=page, more=True, subscription=0, withdrawn=())
                packed, page, page_bytes = [], page + 1, 0
            packed.append(data)
            page_bytes += unpacked_bytes
    yield replace(header, parts=tuple(packed), page=page)

"""The session messages with which an agent subscribes to parts of the catalog, and receives it in batches.

Every node gets every change, in order, so its catalog is always the whole catalog at some log index. A subscription
only decides *when*: a change to one of its *topics* is sent at once, together with all earlier changes. In a
cluster that is too large or busy for that, a node gets a *partial* catalog, and its topics also decide what is in it.

A topic is the ID of a job or service, the address of an endpoint or service, or the result of a function below.
"""

from __future__ import annotations

import zlib
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from scheduler.model.networking.catalog import CatalogGap, CatalogUpdate, join_pages

EVERYTHING: Final = "*"
"""The topic of every change."""
RULES_PREFIX: Final = ":rules:"
TOPICS_MAX: Final = 1024
TOPIC_CHARS_MAX: Final = 512
UNPACKED_BYTES_MAX: Final = 4 << 20
_COMPRESSED_BYTES_MIN: Final = 4096

Topics = Annotated[tuple[Annotated[str, Meta(max_length=TOPIC_CHARS_MAX)], ...], Meta(max_length=TOPICS_MAX)]


def label_topic(namespace: str, key: str, value: str) -> str:
    """Return the topic of the jobs with a label. `namespace` may be `ALL_NAMESPACES`."""
    return f"{namespace}:{key}={value}"


def rules_topic(job: str) -> str:
    """Return the topic of the network rules in a job's file, without its endpoints."""
    return RULES_PREFIX + job


def docker_names_topic(namespace: str) -> str:
    """Return the topic of a namespace's Compose services. Their aliases can be any name."""
    return f"{namespace}:docker"


class CatalogSubscription(Struct, frozen=True, gc=False, array_like=True, tag=34):
    """Replaces the session's topics. After a read barrier, the replica responds with a `CatalogBatch`."""

    number: Annotated[int, Meta(ge=1, lt=1 << 62)]
    topics: Topics


class CatalogBatch(Struct, frozen=True, gc=False, array_like=True, tag=35):
    """A page of a `CatalogUpdate`, made of parts that the replica has encoded once for all of its agents."""

    generation: int
    index: int
    since: int
    parts: tuple[bytes, ...] = ()
    """Results of `pack`. A later part overrides an earlier one."""
    page: int = 0
    more: bool = False
    digest: int | None = None
    """For a delta that continues an earlier session, the digest of the resulting catalog. See `Catalog.apply`."""
    subscription: int = 0
    """The number of the `CatalogSubscription` that it responds to, or 0."""
    network_digests: tuple[int, int] | None = None
    """Set if the catalog is partial: the digests of its nodes and gateways before and after this update.

    The agent keeps them even if `since` is 0, and forgets them if the first digest is 0.
    """
    withdrawn: tuple[str, ...] = ()
    """The IDs whose service, policy, job entry and endpoints leave a partial catalog before the pages apply."""

    def unpack(self) -> CatalogUpdate:
        """Return the page. Raises CatalogGap if a part is damaged, or the parts are too large."""
        updates, room_bytes = [], UNPACKED_BYTES_MAX
        try:
            for part in self.parts:
                encoded = zlib.decompressobj().decompress(part, max(1, room_bytes))  # 0 would mean no limit
                room_bytes -= len(encoded)
                updates.append(msgspec.msgpack.decode(encoded, type=CatalogUpdate))
        except (zlib.error, msgspec.MsgspecError, ValueError) as error:
            raise CatalogGap(f"a part of catalog {self.index} cannot be read: {error}") from None
        entries = join_pages(updates or [CatalogUpdate(0, 0)])
        return replace(
            entries, generation=self.generation, index=self.index, since=self.since, page=self.page, more=self.more
        )


CatalogPage = CatalogUpdate | CatalogBatch
"""Sessions without subscriptions, such as those of a fork, use only the first."""


def pack(encoded: bytes) -> bytes:
    """Return an encoded `CatalogUpdate` as a part of a batch."""
    is_worth_it = len(encoded) >= _COMPRESSED_BYTES_MIN
    return zlib.compress(encoded, zlib.Z_BEST_SPEED if is_worth_it else zlib.Z_NO_COMPRESSION)

"""Store equal values once in a snapshot, and load them as one object.

In memory, one object often has many owners. All versions, revisions and merge decisions of a job refer to the same
specification, or after scaling to the same parts of it, and all its attempts refer to the same extended resources.
Encoding each owner in full would multiply such a value in the snapshot, and again in the replica that loads it.

So a page refers to these *shared values* by the digest of their encoding:

- every job specification, wherever a row's type has one,
- each field of a specification that is a struct or a collection, and
- every large row, which also keeps pages small however large their rows are.

A snapshot has each shared value once, before the first page that needs it. Equal small rows become one object when
they are loaded.

Sharing follows from values alone. Preserving object identity, as pickle does, would be simpler, but identity differs
between a replica that loaded a snapshot and one that did not, and their digests must be equal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache, lru_cache
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec import Struct, inspect, structs
from msgspec.msgpack import Decoder, Encoder, Ext

from scheduler.model.types import ResolvedJob

DIGEST_BYTES: Final = 16
INLINE_ROW_BYTES_MAX: Final = 512
RECENT_ROWS: Final = 1 << 15
"""How many small rows a load remembers. Remembering a million distinct ones would cost more than it saves."""
_REFERENCE: Final = 0
"""The MessagePack extension type of a reference. It holds a digest, or the value itself if that is shorter."""

encode: Final = Encoder(order="deterministic").encode
_PAGE: Final = Decoder(list[tuple[int, bytes | Ext]])
_UNTYPED_LIST: Final = Decoder(list[Any])
_COMPOUND: Final = (Struct, tuple, dict)
_SPEC_FIELDS: Final = {field.name: Decoder(field.type).decode for field in structs.fields(ResolvedJob)}


class SharedValue(Struct, frozen=True, gc=False):
    """An encoded value that pages refer to."""

    digest: bytes
    data: bytes


def digest_of(content: bytes) -> bytes:
    """Return the digest of a page's content or of a shared value."""
    return blake2b(content, digest_size=DIGEST_BYTES).digest()


class RowType:
    """The type of the rows of a section.

    Args:
        kind: The type, as msgspec understands it.
        loaded: Applied to each decoded row. It must return an equal one.
    """

    def __init__(self, kind: Any, loaded: Callable[[Any], Any] | None = None) -> None:
        self.kind = kind
        self.loaded = loaded
        self.decode = Decoder(kind).decode
        self.has_specs = _type_has_specs(kind)


def encode_page(rows: Mapping[int, Any], row_type: RowType) -> Iterator[SharedValue | bytes]:
    """Yield the shared values that the rows refer to, and last the content of the page."""
    encoder, entries = _PageEncoder(), list[tuple[int, bytes | Ext]]()
    by_identity: dict[int, bytes | Ext] = {}
    for number, row in sorted(rows.items()):
        entry = by_identity.get(id(row))
        if entry is None:
            data = encode(encoder.with_references(row) if row_type.has_specs else row)
            entry = by_identity[id(row)] = data if len(data) <= INLINE_ROW_BYTES_MAX else encoder.refer(data)
        entries.append((number, entry))
        if encoder.shared:
            yield from encoder.shared
            encoder.shared.clear()
    yield encode(entries)


class _PageEncoder:
    """Replaces the shared values in one page's rows with references."""

    def __init__(self) -> None:
        self.shared: list[SharedValue] = []
        self._by_identity: dict[int, Ext] = {}
        """Saves encoding an object again. The page keeps its objects alive, so their IDs are not reused."""

    def refer(self, data: bytes) -> Ext:
        if len(data) < DIGEST_BYTES:
            return Ext(_REFERENCE, data)
        self.shared.append(SharedValue(digest_of(data), data))
        return Ext(_REFERENCE, self.shared[-1].digest)

    def with_references(self, value: Any) -> Any:
        if isinstance(value, ResolvedJob):
            return self._reference(value)
        if isinstance(value, tuple):
            return tuple(map(self.with_references, value))
        if isinstance(value, Struct) and (names := _fields_with_specs(type(value))):
            return structs.replace(value, **{name: self.with_references(getattr(value, name)) for name in names})
        return value

    def _reference(self, value: Any) -> Ext:
        reference = self._by_identity.get(id(value))
        if reference is None:
            content = value
            if isinstance(value, ResolvedJob):
                content = [
                    self._reference(field) if field and isinstance(field, _COMPOUND) else field
                    for field in structs.astuple(value)
                ]
            reference = self._by_identity[id(value)] = self.refer(encode(content))
        return reference


class Loader:
    """Decodes the pages of one snapshot. Its methods raise ValueError or msgspec.DecodeError for invalid data."""

    def __init__(self) -> None:
        self._encoded: dict[bytes, bytes] = {}
        """The shared values that no page has referred to yet, by digest."""
        self._decoded: dict[tuple[bytes, object], Any] = {}
        """By reference and by what it was decoded as. Values of different types can have the same encoding."""
        self._first: dict[bytes, Any] = {}
        """By digest, a value from which the encoding can be recovered. Keeping the encoding would double the memory."""
        self._small_row: Callable[[RowType, bytes], Any] = lru_cache(RECENT_ROWS)(self._row)
        self._untyped = Decoder(ext_hook=lambda _, key: self._resolve(bytes(key), ResolvedJob, self._spec)).decode

    def add(self, data: bytes) -> None:
        """Receive a shared value."""
        self._encoded[digest_of(data)] = data

    def rows(self, content: bytes, row_type: RowType) -> dict[int, Any]:
        """Return the rows of a page by number."""

        def large_row(data: bytes) -> Any:
            return self._row(row_type, data)

        small_row = self._row if row_type.has_specs else self._small_row
        return {
            number: small_row(row_type, entry)
            if isinstance(entry, bytes)
            else self._resolve(bytes(entry.data), row_type, large_row)
            for number, entry in _PAGE.decode(content)
        }

    def close(self) -> None:
        """Break the reference cycles, which would keep the loaded values alive; see `cluster.runtime.collector`."""
        self.__dict__.clear()

    def _row(self, row_type: RowType, data: bytes) -> Any:
        # `convert` keeps the structs that it is given, so the specifications stay shared.
        row = msgspec.convert(self._untyped(data), row_type.kind) if row_type.has_specs else row_type.decode(data)
        return row if row_type.loaded is None else row_type.loaded(row)

    def _spec(self, data: bytes) -> ResolvedJob:
        fields, shared = _UNTYPED_LIST.decode(data), {}
        for position, (name, field) in enumerate(zip(_SPEC_FIELDS, fields, strict=False)):
            if isinstance(field, Ext):
                fields[position] = shared[name] = self._resolve(bytes(field.data), name, _SPEC_FIELDS[name])
        return structs.replace(msgspec.convert(fields, ResolvedJob), **shared)  # `convert` copies collections

    def _resolve(self, key: bytes, kind: object, decode: Callable[[bytes], Any]) -> Any:
        if (key, kind) not in self._decoded:
            value = self._decoded[key, kind] = decode(self._data(key))
            self._first.setdefault(key, value)
        return self._decoded[key, kind]

    def _data(self, key: bytes) -> bytes:
        if len(key) < DIGEST_BYTES:
            return key
        if key in self._encoded:
            return self._encoded.pop(key)
        if key in self._first:
            return encode(self._first[key])
        raise ValueError("a page refers to a shared value that is missing")


@cache
def _type_has_specs(kind: Any) -> bool:
    return _has_specs(inspect.type_info(kind))


@cache
def _fields_with_specs(kind: type[Struct]) -> tuple[str, ...]:
    return tuple(field.name for field in structs.fields(kind) if _type_has_specs(field.type))


def _has_specs(info: inspect.Type) -> bool:
    match info:
        case inspect.StructType():
            return info.cls is ResolvedJob or any(_has_specs(field.type) for field in info.fields)
        case inspect.VarTupleType():
            return _has_specs(info.item_type)
        case inspect.TupleType():
            return any(map(_has_specs, info.item_types))
        case inspect.UnionType():
            return any(map(_has_specs, info.types))
        case inspect.Metadata():
            return _has_specs(info.type)
    return False

"""Responses about secrets and config maps, which are both called objects here."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.responses.base import PageResponse, Response, WriteResponse


class ObjectSummary(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A secret or config map without its values.

    Attributes:
        used_by: The first of the live jobs that use the object. `used_by_omitted` counts the others.
        key_id: For a secret, the key that encrypts it.
    """

    namespace: str
    name: str
    version: int
    keys: tuple[str, ...]
    updated_ms: int
    used_by: list[str]
    used_by_omitted: int = 0
    key_id: str | None = None


class ObjectResponse(ObjectSummary, frozen=True, kw_only=True, tag_field="v", tag=1):
    """An `ObjectSummary`, read at the log index `index`."""

    index: int


class ObjectList(PageResponse, frozen=True, kw_only=True):
    """Secrets or config maps by name."""

    items: list[ObjectSummary]


class ObjectValuesResponse(Response, frozen=True, kw_only=True):
    """The values of a secret or config map by key. The JSON has them in base64."""

    namespace: str
    name: str
    version: int
    data: dict[str, bytes]


class ObjectPutResponse(WriteResponse, frozen=True, kw_only=True, omit_defaults=True):
    """A secret or config map that was created or replaced.

    Attributes:
        used_by: The first of the live jobs that use the object. `used_by_omitted` counts the others.
        outdated: The jobs in `used_by` that get this version only when they are restarted.
    """

    namespace: str
    name: str
    version: int
    used_by: list[str]
    used_by_omitted: int = 0
    outdated: list[str]


class ObjectRemovedResponse(WriteResponse, frozen=True, kw_only=True):
    """A secret or config map that was removed."""

    namespace: str
    name: str

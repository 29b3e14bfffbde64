"""Responses about namespaces."""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.containers.drivers import Isolation
from scheduler.model.responses.base import PageResponse, WriteResponse


class LimitShare(Struct, frozen=True, kw_only=True):
    """How much of a cluster-wide limit a namespace uses, and how much it may use."""

    used: int
    share: int


class NamespaceSummary(Struct, frozen=True, kw_only=True):
    """A namespace's settings and usage.

    Attributes:
        weight: The fair-share weight.
        quota, used: Quantities by resource, such as ``{"memory": "2Gi"}``.
        held: What counts towards the quota besides `used`, because it is kept for allocations that are about to start.
        share_percent: The dominant share of the cluster's capacity.
    """

    namespace: str
    weight: int
    minimum_isolation: Isolation
    quota: dict[str, str]
    used: dict[str, str]
    held: dict[str, str] = {}
    share_percent: float
    limits: dict[str, LimitShare]


class NamespaceResponse(NamespaceSummary, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A `NamespaceSummary`, read at the log index `index`."""

    index: int


class NamespaceList(PageResponse, frozen=True, kw_only=True):
    """Namespaces by name."""

    namespaces: list[NamespaceSummary]


class NamespaceWriteResponse(WriteResponse, frozen=True, kw_only=True):
    """A change to a namespace's settings."""

    namespace: str

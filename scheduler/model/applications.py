"""Applications: named sets of objects that are applied, pruned and removed together."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

MemberKind = Literal["route", "job", "service", "network-policy", "secret", "config-map", "volume"]
"""In the order of removal: an object comes before those that it may use."""
_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
APPLICATION_PATTERN = rf"^{_LABEL}/{_LABEL}$(?!\n)"
ApplicationId = Annotated[str, Meta(pattern=APPLICATION_PATTERN, description="namespace/name")]


class Member(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The identity of an object that can belong to an application."""

    kind: MemberKind
    namespace: str
    name: str

    @property
    def id(self) -> str:
        """``namespace/name``."""
        return f"{self.namespace}/{self.name}"

    def __str__(self) -> str:
        return f"{self.kind} {self.id}"

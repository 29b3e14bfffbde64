"""Which application each object belongs to.

A membership ends with its object, and an application with its last member. The limits on objects therefore bound this
table too, and an object that is created again under the same name inherits nothing. A stopped job counts as removed.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from scheduler.model.applications import Member
from scheduler.state.pages import NamedRows, Section


class ApplicationRow(Struct, frozen=True, gc=False, array_like=True):
    """An application, with the log index of the last `ChangeMember` that was applied to it."""

    id: str
    index: int


class Membership(Struct, frozen=True, gc=False, array_like=True):
    """An object and the ID of its application."""

    member: Member
    application: str


class ApplicationTable:
    """All applications, by ``namespace/name``, and their members."""

    def __init__(self) -> None:
        self.named: NamedRows[ApplicationRow] = NamedRows(ApplicationRow, lambda row: row.id)
        self._memberships: NamedRows[Membership] = NamedRows(Membership, lambda row: str(row.member))
        self._members: dict[str, dict[Member, None]] = {}
        """Derived: the members by application."""

    def owner(self, member: Member) -> str:
        """Return the ID of an object's application, or ""."""
        row = self._memberships.get(str(member))
        return "" if row is None else row.application

    def members(self, application: str) -> Collection[Member]:
        """Return the members of an application, in an order that may differ between replicas."""
        return self._members.get(application, {}).keys()

    def index_of(self, application: str) -> int:
        """Return the log index of an application's last change, or 0 if it does not exist."""
        row = self.named.get(application)
        return 0 if row is None else row.index

    def join(self, member: Member, application: str) -> None:
        """Add an object to an application. It must belong to no other."""
        assert self.owner(member) in ("", application), "an object has one application"
        self._memberships.put(Membership(member, application))
        self._members.setdefault(application, {})[member] = None

    def leave(self, member: Member) -> None:
        """End an object's membership, if it has one."""
        if (row := self._memberships.get(str(member))) is None:
            return
        self._memberships.remove(str(member))
        del self._members[row.application][row.member]
        if not self._members[row.application]:
            del self._members[row.application]
            self.named.remove(row.application)

    def rebuild(self) -> None:
        """Rebuild the derived data after loading."""
        self.named.rebuild()
        self._memberships.rebuild()
        for row in self._memberships:
            self._members.setdefault(row.application, {})[row.member] = None

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {"applications": self.named.rows, "applications/members": self._memberships.rows}

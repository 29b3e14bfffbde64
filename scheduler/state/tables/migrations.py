"""The migrations in progress, and the most recent ones that have ended."""

from __future__ import annotations

from typing import Final

from scheduler.model.migration import Migration, Phase
from scheduler.state.pages import Objects, Section

ENDED_KEPT: Final = 128
_ACTIVE, _ENDED = 0, 1


class MigrationTable:
    """Migration records. There are few enough to search them linearly."""

    def __init__(self) -> None:
        self._rows: Objects[tuple[Migration, ...]] = Objects(tuple[Migration, ...])

    @property
    def active(self) -> tuple[Migration, ...]:
        """The migrations in progress, oldest first."""
        return self._rows.get(_ACTIVE, ())

    def all(self) -> tuple[Migration, ...]:
        """Return the retained migrations that have ended, followed by those in progress."""
        return *self._rows.get(_ENDED, ()), *self.active

    def get(self, number: int) -> Migration | None:
        """Return the migration with this ID, if it is in progress."""
        return next((migration for migration in self.active if migration.id == number), None)

    def of(self, allocation: str, epoch: int) -> Migration | None:
        """Return the migration in progress whose source or destination is this attempt."""
        found = (migration for migration in self.active if migration.allocation == allocation)
        return next((migration for migration in found if epoch in (migration.id, migration.source_epoch)), None)

    def put(self, migration: Migration) -> None:
        """Add or replace a record."""
        active = {other.id: other for other in self.active} | {migration.id: migration}
        if migration.phase in (Phase.SUCCEEDED, Phase.FAILED):
            self._rows[_ENDED] = (*self._rows.get(_ENDED, ()), active.pop(migration.id))[-ENDED_KEPT:]
        self._rows[_ACTIVE] = tuple(active.values())

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"migrations/rows": self._rows}

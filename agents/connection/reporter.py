"""The allocation status that the agent reports to the cluster. Does no I/O.

Status reports are sent in order and resent until committed. Their sequence numbers come from the sandboxer, so a
restarted agent repeats the same ones and the cluster ignores the duplicates. Status message *numbers* are local to one
agent process.

Nothing on the agent waits for the commit of a start or a change of readiness. A message with only such reports lets the
replica defer the acknowledgement until it sends something else, which can take a heartbeat interval. Later reports must
not wait that long, so a new message *replaces* the deferred one and repeats its reports. Several messages in flight
would avoid those duplicates, but a failed commit could then reorder the reports.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from msgspec.structs import replace

from scheduler.model import migration
from scheduler.model.agent_protocol import Key, Status
from scheduler.model.commands import AllocationStatus
from scheduler.model.types import restarts_of

REPORTS_MAX = 512
"""Maximum reports per status message. This keeps it far below the 1 MiB limit of a Raft command."""
UNKNOWN_MAX = 1024
RESEND_S = 5.0
DEFERRED_REPORTS_MAX = 32
"""A larger message is acknowledged at once, because repeating its reports would cost more."""
DEFERRED_RESEND_S = 60.0
"""Only a safeguard, well above the heartbeat interval: the replica itself retries the commit of a deferred message."""


def _supersedes(newer: AllocationStatus, older: AllocationStatus) -> bool:
    is_same_attempt = (newer.allocation, newer.epoch) == (older.allocation, older.epoch)
    return is_same_attempt and restarts_of(newer.containers) > restarts_of(older.containers) > 0


class Reporter:
    """Queue status reports and send them in batches, with at most one status message in flight.

    A message keeps its number and contents until it is committed or replaced. Reports are removed only by `committed`,
    `sandboxer_changed` and the report of a later restart, so losing a session loses none.
    """

    def __init__(self) -> None:
        self._queue: deque[AllocationStatus] = deque()
        self._migrations: deque[migration.MigrationReport] = deque()
        self._in_flight: Status | None = None
        self._sent_at: float | None = None
        self._number = 0
        self._unknown_reported_at: dict[Key, int] = {}

    @property
    def outstanding(self) -> int:
        """Number of reports not yet known to be committed."""
        return len(self._queue) + (len(self._in_flight.reports) if self._in_flight else 0)

    @property
    def deferred(self) -> int:
        """Number of outstanding reports whose acknowledgement the replica may defer."""
        return len(self._in_flight.reports) if self._in_flight and self._in_flight.may_defer else 0

    def add(self, status: AllocationStatus) -> None:
        """Append a report to the queue, unless it is already waiting there. Copies would delay newer reports."""
        if status.containers:  # the counts are cumulative, and a node that is cut off would queue every restart
            self._queue = deque(queued for queued in self._queue if not _supersedes(status, queued))
        if status not in self._queue:
            self._queue.append(status)

    def add_migration(self, report: migration.MigrationReport) -> None:
        """Append a report on a migration to the queue."""
        self._migrations.append(report)

    def session_started(self) -> None:
        """Prepare for a new session: resend the in-flight message and report unknown attempts again."""
        if self._in_flight is not None:  # a series of short sessions must not defer it forever
            self._in_flight = replace(self._in_flight, may_defer=False)
        self._sent_at = None
        self._unknown_reported_at = {}

    def sandboxer_changed(self) -> None:
        """Drop all reports from the previous sandboxer. The reconciler reports everything again after adoption.

        A new sandboxer restarts its sequence numbers. An old report accepted under the new registration would make the
        cluster ignore later reports with lower numbers.
        """
        self._queue.clear()
        self._migrations.clear()
        self._in_flight = None
        self._sent_at = None

    def next(self, now_s: float, *, known_index: int, unknown: Sequence[Key]) -> Status | None:
        """Return the status message to send now, or None.

        Each `unknown` attempt is reported once per `known_index`. A later desired set then assigns or stops it.
        """
        if self._in_flight is None or self._in_flight.may_defer:
            self._build_message(known_index, unknown)
        if self.due_in(now_s) != 0:  # same value that callers sleep on; rounding could make them spin
            return None
        self._sent_at = now_s
        return self._in_flight

    def due_in(self, now_s: float) -> float | None:
        """Return the seconds until the in-flight message must be resent, or None if there is none."""
        if self._in_flight is None:
            return None
        resend_s = DEFERRED_RESEND_S if self._in_flight.may_defer else RESEND_S
        return 0.0 if self._sent_at is None else max(0.0, self._sent_at + resend_s - now_s)

    def committed(self, number: int) -> tuple[AllocationStatus, ...]:
        """Complete status message `number` and return its reports. Return () if it is not the one in flight."""
        if self._in_flight is None or self._in_flight.number != number:
            return ()
        reports = self._in_flight.reports
        self._in_flight = None
        self._sent_at = None
        return reports

    def _build_message(self, known_index: int, unknown: Sequence[Key]) -> None:
        """Put the next batch in flight if there is anything new. It repeats the reports of a deferred message."""
        unreported = tuple(key for key in unknown if self._unknown_reported_at.get(key, -1) < known_index)[:UNKNOWN_MAX]
        if not self._queue and not unreported and not self._migrations:
            return
        replaced = self._in_flight
        if replaced is not None:
            self._queue.extendleft(reversed(replaced.reports))
        count = min(REPORTS_MAX, len(self._queue))
        reports = tuple(self._queue.popleft() for _ in range(count))
        self._number += 1
        self._unknown_reported_at = {key: at for key, at in self._unknown_reported_at.items() if key in unknown}
        self._unknown_reported_at.update(dict.fromkeys(unreported, known_index))
        migration_count = min(migration.REPORTS_MAX, len(self._migrations))
        migrations = tuple(self._migrations.popleft() for _ in range(migration_count))
        is_awaited = bool(unreported or migrations) or any(report.state == "exited" for report in reports)
        # A replacement is never deferred, so that no report is repeated in more than one.
        may_defer = not is_awaited and replaced is None and count <= DEFERRED_REPORTS_MAX
        self._in_flight = Status(
            self._number, known_index, reports, unknown=unreported, migrations=migrations, may_defer=may_defer
        )
        self._sent_at = None

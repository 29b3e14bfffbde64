"""Triggers: the events at which a step with ``on = "NAME"`` starts its fault.

Triggers read the trace, and not the API. The trace has events that no endpoint reports, such as a vote or a snapshot,
and every backend writes it. In the simulator a fault starts within a millisecond of its event. Real processes flush
their trace periodically, so a live fault starts about 0.1 s later.

The log lines and syncs of a system are not in the trace while it runs. `chaos.system.triggers` watches those.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from chaos.backends.protocols import EventFeed
from chaos.faults.base import MemberKind
from chaos.trace.events import Event
from chaos.trace.raft_state import SNAPSHOT_WRITE

SUBJECT: Final = "trigger"
"""The selector for the replica, agent or allocation that the event concerns."""
LOG: Final = "log"
SYNC: Final = "sync"
COUNT_MAX: Final = 1_000_000_000


class Firing(Struct, frozen=True):
    """The event that starts a fault.

    Attributes:
        subject: The selector that replaces ``trigger``.
        clause: What a member did, such as ``db.0 logged "compacting"``.
        at_s: When it did so, in Unix seconds.
        target: Replaces the step's target, if that was chosen before the wait.
        sync: The number of the sync, if the event is one.
    """

    subject: str
    clause: str = ""
    at_s: float = 0.0
    target: str = ""
    sync: int = 0


def selector_of(allocation: str) -> str:
    """Return the selector of the allocation with this ID."""
    job, _, index = allocation.rpartition(".")
    return f"job:{job.replace('/', ':')}/{index}"


class Trigger(Struct, frozen=True):
    """A kind of event.

    Attributes:
        description: When it happens.
        subject: What the selector ``trigger`` selects.
        kind: The kind of its trace event, if it has one.
        matches: Whether a trace event of that kind is this event.
    """

    name: str
    description: str
    subject: MemberKind
    kind: str = ""
    matches: Callable[[Event], bool] = bool

    @property
    def example_subject(self) -> str:
        """A selector of the subject's kind, to validate a step before its event has happened."""
        return {"replica": "replica:1", "agent": "agent:1", "allocation": "job:default:trigger/0"}[self.subject]

    def subject_of(self, event: Event) -> str:
        """Return the selector of the member that a matching event concerns."""
        if self.subject == "allocation":
            return selector_of(event.text("allocation"))
        return f"replica:{event.n}" if self.subject == "replica" else f"agent:{event.text('node')}"


_TRIGGERS: Final = (
    Trigger(
        "election",
        "A replica becomes a candidate.",
        "replica",
        "role",
        lambda event: event.text("role") == "candidate",
    ),
    Trigger(
        "vote",
        "A replica votes for another one.",
        "replica",
        "vote",
        lambda event: event.text("candidate") not in ("", event.n),
    ),
    Trigger(
        "new-leader", "A replica wins an election.", "replica", "role", lambda event: event.text("role") == "leader"
    ),
    Trigger(
        "snapshot",
        "A replica has written a snapshot. Lower `raft.snapshot_entries` to make that happen in a short run.",
        "replica",
        "disk",
        lambda event: event.text("op") == SNAPSHOT_WRITE,
    ),
    Trigger(
        "placement", "An allocation is placed on an agent.", "agent", "place", lambda event: event.text("do") == "bind"
    ),
    Trigger(
        "node-lost", "The leader declares an agent lost.", "agent", "lease", lambda event: event.text("do") == "lost"
    ),
    Trigger(
        "role-change",
        "An allocation of the `[system]` gains a role. Roles are probed once a second.",
        "allocation",
        "member",
        lambda event: bool(event.sequence("gained")),
    ),
    Trigger(LOG, "An allocation of the `[system]` logs a line that contains `pattern`.", "allocation"),
    Trigger(
        SYNC,
        "An allocation of the `[system]` calls `fsync`, `fdatasync`, `syncfs` or `sync`, or a synchronous `msync`, "
        "`sync_file_range` or `pwritev2`. Writes with `O_DSYNC` and asynchronous I/O do not count.",
        "allocation",
    ),
)
TRIGGERS: Final = {trigger.name: trigger for trigger in _TRIGGERS}


async def wait_for_trigger(feed: EventFeed, trigger: Trigger, run: str, timeout_s: float) -> str | None:
    """Wait for the trigger's next event, and return the selector of its subject. Return None after the timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s), contextlib.aclosing(feed.follow(trigger.kind)) as events:
            async for event in events:
                of_another_run = event.k == "member" and event.text("run") != run
                if trigger.matches(event) and not of_another_run:
                    return trigger.subject_of(event)
    return None

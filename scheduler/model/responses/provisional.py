"""What available mode adds to the responses about jobs."""

from __future__ import annotations

from scheduler.model.responses.base import Response


class ProvisionalRead(Response, frozen=True, kw_only=True, omit_defaults=True):
    """The response to a read that a replica without a quorum answers from its fork, if the job is available."""

    provisional: bool = False
    """The response comes from the fork. The merge may still undo what it shows."""
    provisional_epoch: int | None = None
    """The attempts that the fork has placed have at least this epoch."""

from __future__ import annotations

from typing import Final

# Attempt states, as clients see them.
STARTING: Final = "starting"
RUNNING: Final = "running"
STOPPING: Final = "stopping"
EXITED: Final = "exited"

# Reasons for stopping an attempt. The first one becomes its exit reason.
STOPPED: Final = "stopped"
"""A client requested the stop."""
LEASE: Final = "lease"
TIMEOUT: Final = "timeout"

# Error codes of rejected requests.
STALE_EPOCH: Final = "stale-epoch"
EPOCH_BUSY: Final = "epoch-busy"
SPEC_CHANGED: Final = "spec-changed"
JOURNAL_FAILED: Final = "journal-failed"
SHUTTING_DOWN: Final = "shutting-down"
BAD_REQUEST: Final = "bad-request"
PROTOCOL_MISMATCH: Final = "protocol-version"
NOT_EXITED: Final = "not-exited"
LEASE_REQUIRED: Final = "no-lease"

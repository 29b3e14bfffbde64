"""The reasons for stopping an attempt. The first one that an attempt is given becomes its exit reason."""

from __future__ import annotations

from typing import Final

STOPPED: Final = "stopped"
"""A client requested the stop."""
KILLED: Final = "killed"
"""A client requested the stop to inject a fault."""
LEASE: Final = "lease"
TIMEOUT: Final = "timeout"
EVICTED: Final = "evicted"
UNHEALTHY: Final = "unhealthy"
"""A client requested the stop because a probe failed."""
FINISHED: Final = "finished"
"""A client requested the stop of a pod because its containers have ended it. Its exit is `Health.outcome`."""

"""How long the API may take to respond. Replicas and clients share these values, so that they fit together."""

from __future__ import annotations

from typing import Final

WAIT_S_MAX: Final = 6.0
"""The longest that a request waits in a replica: for a leader, a commit, a membership change or its turn.

A route that can take longer, such as a long poll, needs `extra_s` in the client's call.
"""
DRY_RUN_S: Final = 5.0
"""The CPU time after which a dry run simulates no further round."""
ATTEMPT_S: Final = WAIT_S_MAX + 1.0
"""How long a client waits by default for a replica that is alive. The margin is for latency and commit wait."""
REQUEST_S: Final = ATTEMPT_S + 3.0
"""A client's default timeout. It leaves time for another replica after the longest attempt."""

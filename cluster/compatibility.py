"""The three numbers that say which builds can share a data directory, a node or a cluster.

Each rises only when its own subject changes. See "Change a format" in CONTRIBUTING.md.
"""

from __future__ import annotations

from typing import Final

STORAGE_FORMAT: Final = 18
"""The layout of the directories of replicas, agents and development clusters. A higher one is refused unchanged."""
STORAGE_FORMAT_MIN: Final = 11
"""The oldest layout that opens: that of 0.3.0. Never raise it."""

AGENT_PROTOCOL: Final = 18
"""What an agent speaks with replicas and with its sandboxer.

Change these protocols only by adding fields. Raising this would cut running workloads off during an upgrade.
"""

RULES: Final = 19
"""The effect of each command, and the messages between replicas.

Replicas link only to replicas with the same rules, and every log entry carries the rules that it was written for.
"""

"""The number that separates builds which cannot share a data directory or a cluster."""

from __future__ import annotations

from typing import Final

BASELINE: Final = 18
"""The format of every data directory, and the version of the link, session and sandboxer protocols.

Until the first tagged release, raise it for any incompatible change, such as a new effect of a command. Older
directories and processes are then refused, so no log is applied with other rules than it was written for. Backups do
not carry it, because they hold a state and no commands. See "Change a format" in CONTRIBUTING.md.
"""

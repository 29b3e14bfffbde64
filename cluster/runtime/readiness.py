"""Tell the supervisor of `skerry dev` or of a Compose container that this process has finished starting.

A request to the process could not find that out: an agent serves none, and a network fault may be active.
"""

from __future__ import annotations

import os
from typing import Final

READY_FD_VARIABLE: Final = "SUPERVISOR_READY_FD"
"""The number of an eventfd that the process has inherited."""


def report_ready() -> None:
    """Notify the supervisor, if there is one. Later calls do nothing."""
    if descriptor := os.environ.pop(READY_FD_VARIABLE, ""):
        os.eventfd_write(int(descriptor), 1)
        os.close(int(descriptor))

"""Address ranges for tests whose nodes share this machine's network with those of other tests."""

from __future__ import annotations

import os
from typing import Literal


def own_range(user: Literal["cluster", "rig"] = "cluster") -> str:
    """Return a /20 that neither another test process nor a development cluster uses."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    return f"10.{64 + worker % 100}.{16 * (user == 'rig')}.0/20"

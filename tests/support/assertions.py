"""Lines in the format of the Antithesis SDKs."""

from __future__ import annotations

import json
from pathlib import Path


def line(message: str = "sum", assert_type: str = "always", **fields) -> bytes:
    defaults = {"message": message, "assert_type": assert_type, "hit": True, "must_hit": True, "condition": True}
    return json.dumps({"antithesis_assert": defaults | fields}).encode() + b"\n"


def member_directory(root: Path) -> Path:
    """Create what a started member has on its node, and return the directory that it writes to."""
    for name in ("taken", "local"):
        (root / "db.0" / name).mkdir(parents=True)
    (root / "db.0" / "local" / "sdk.jsonl").touch()
    return root / "db.0" / "local"

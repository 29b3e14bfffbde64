"""Read and write histories as JSON lines and as EDN, the notation of Jepsen."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from chaos.history.jepsen import Op


def write_histories(ops: Sequence[Op], directory: Path) -> None:
    """Write `history.jsonl` and `history.edn` into a directory."""
    (directory / "history.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(ops))

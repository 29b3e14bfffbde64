"""Run ``skerry run`` on an application's documents, without a cluster."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from skerry.cli.main import run

TARGET = ("--address", "127.0.0.1:1", "--token", "t")


def run_documents(tmp_path: Path, documents: list[dict[str, Any]], *options: str) -> int:
    (tmp_path / "all.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
    return run(["run", str(tmp_path / "all.yaml"), *options, *TARGET])

"""Code that may run in a thread must use decoders created at import time.

msgspec inspects a struct type on first use, and two threads that do so at once can crash the interpreter.
"""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
IN_THREADS = sorted(
    str(path.relative_to(ROOT))
    for path in (
        *ROOT.glob("raft/**/*.py"),
        *ROOT.glob("scheduler/state/**/*.py"),
        *ROOT.glob("chaos/trace/*.py"),
        ROOT / "chaos" / "checkers" / "runner.py",
        ROOT / "agents" / "logs.py",
        ROOT / "chaos" / "history" / "client_operations.py",
        ROOT / "tools" / "soak.py",
    )
)
CONVERT_KNOWN_TYPES = ("scheduler/state/deduplication.py", "chaos/trace/events.py")
"""Modules that convert only to types for which a decoder has been made on the main thread."""


@pytest.mark.parametrize("name", IN_THREADS)
def test_decoders_are_created_at_import_time(name: str) -> None:
    for node in ast.walk(ast.parse((ROOT / name).read_text())):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            typed = any(keyword.arg == "type" for keyword in node.keywords)
            assert not (node.func.attr == "decode" and typed), f"{name}:{node.lineno}: make a decoder at import"
            assert node.func.attr != "convert" or name in CONVERT_KNOWN_TYPES, (
                f"{name}:{node.lineno}: make a decoder at import"
            )

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import raft

ROOT = Path(raft.__file__).parent
PURE_MODULES = [*sorted((ROOT / "core").glob("*.py")), ROOT / "messages.py"]
FORBIDDEN = {"asyncio", "time", "random", "os", "socket", "uuid", "datetime", "aiohttp", "structlog", "threading"}


def test_core_modules_are_found() -> None:
    assert len(PURE_MODULES) > 10


@pytest.mark.parametrize("path", PURE_MODULES, ids=lambda path: path.stem)
def test_core_module_imports_no_clock_randomness_or_io(path: Path) -> None:
    tree = ast.parse(path.read_text())
    imported = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported |= {alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0
            imported.add((node.module or "").split(".")[0])
            if node.module and node.module.startswith("raft."):
                assert node.module.split(".")[1] in {"core", "messages", "errors", "protocols"}
    assert not imported & FORBIDDEN


@pytest.mark.parametrize("path", PURE_MODULES, ids=lambda path: path.stem)
def test_core_module_uses_no_sets(path: Path) -> None:
    tree = ast.parse(path.read_text())
    sets = [node for node in ast.walk(tree) if isinstance(node, ast.Set | ast.SetComp)]
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)]
    assert not sets
    assert not [call for call in calls if call.func.id in ("set", "frozenset")]  # type: ignore[attr-defined]

"""The scheduler's pure modules use no clock, randomness, I/O or sets."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import scheduler

ROOT = Path(scheduler.__file__).parent
WIRING = ("controller", "feature", "meter", "metrics", "routes")
"""The modules of a feature that may do I/O."""
DECIDING = sorted(
    str(path.relative_to(ROOT.parent))
    for path in (
        *(path for name in ("model", "state", "engine", "planner") for path in ROOT.glob(f"{name}/**/*.py")),
        *(ROOT / f"{name}.py" for name in ("explain/placement", "jobspec/parse", "jobspec/resolve", "leases/table")),
        *(path for path in ROOT.glob("features/*/*.py") if path.stem not in WIRING),
        ROOT / "fsm.py",
        ROOT.parent / "cluster" / "sharding.py",
    )
    if path != ROOT / "model/responses/tokens.py"  # it only describes the records of `cluster.auth`
)
FORBIDDEN = {
    "asyncio", "time", "random", "secrets", "os", "socket", "uuid", "datetime", "threading", "aiohttp", "structlog",
    "cluster", "agents", "chaos", "skerry",
}  # fmt: skip

PURE_ELSEWHERE = (
    "cluster.config.quantities",
    "cluster.compatibility",
    "cluster.runtime.exits",
    "cluster.trace_codes",
    "cluster.sharding",
    "cluster.net.topology",
    "cluster.serialization.decoding",
    "cluster.serialization.stored",
    "cluster.errors",
)
"""Pure modules of lower layers, which the scheduler's pure modules may import."""


def tree_of(name: str) -> ast.Module:
    return ast.parse((ROOT.parent / name).read_text())


def test_pure_modules_are_found() -> None:
    assert len(DECIDING) > 25


@pytest.mark.parametrize("name", DECIDING)
def test_pure_module_imports_nothing_with_side_effects(name: str) -> None:
    imported = set()
    for node in ast.walk(tree_of(name)):
        if isinstance(node, ast.Import):
            imported |= {alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            module = node.module or ""
            is_pure = module in PURE_ELSEWHERE or all(f"{module}.{one.name}" in PURE_ELSEWHERE for one in node.names)
            imported.add("" if is_pure else module.split(".")[0])
    assert imported & FORBIDDEN == set()


@pytest.mark.parametrize("name", DECIDING)
def test_pure_module_creates_no_sets(name: str) -> None:
    for node in ast.walk(tree_of(name)):
        assert not isinstance(node, ast.Set | ast.SetComp), f"{name}:{node.lineno}"
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            assert node.func.id not in ("set", "frozenset"), f"{name}:{node.lineno}"

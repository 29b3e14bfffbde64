"""Every package that the code imports is declared in pyproject.toml, and not merely installed along with another."""

from __future__ import annotations

import ast
import re
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
DEVELOPMENT = ["tests", "testbed", "benchmarks", "tools", "spec"]
PRODUCT = [package for package in PYPROJECT["tool"]["importlinter"]["root_packages"] if package not in DEVELOPMENT]
OUR_MODULES = {*PRODUCT, *DEVELOPMENT, "conformance"}  # tests/integration/qemu/conformance.py also runs on its own
PRODUCT_EXTRAS = ["dask", "otel", "wasm", "ml"]
EXTRAS = PYPROJECT["project"]["optional-dependencies"]
DISTRIBUTIONS = packages_distributions()


def normalized(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Walk a tree without its expressions, which are most of its nodes and contain no import."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield child
            yield from statements(child)


def imported_packages(file: Path) -> set[str]:
    modules = set()
    for node in statements(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            modules.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            modules.add(node.module)
    return {module.partition(".")[0] for module in modules}


def undeclared(file: Path, extras: list[str]) -> list[str]:
    requirements = [*PYPROJECT["project"]["dependencies"], *(line for extra in extras for line in EXTRAS[extra])]
    declared = set(map(normalized, requirements))
    missing = []
    for package in sorted(imported_packages(file) - sys.stdlib_module_names - OUR_MODULES):
        is_sibling = file.with_name(f"{package}.py").exists() and package != file.stem  # of a standalone script
        distributions = DISTRIBUTIONS.get(package, [package])  # an optional package may not be installed
        if not is_sibling and declared.isdisjoint(map(normalized, distributions)):
            missing.append(package)
    return missing


@pytest.mark.parametrize("folder", PRODUCT + DEVELOPMENT)
def test_imports_are_declared(folder: str) -> None:
    extras = PRODUCT_EXTRAS if folder in PRODUCT else list(EXTRAS)
    missing = {file.relative_to(ROOT).as_posix(): undeclared(file, extras) for file in (ROOT / folder).rglob("*.py")}
    assert not {file: packages for file, packages in missing.items() if packages}


def test_pytest_plugin_imports_only_pytest() -> None:
    imported = set().union(*map(imported_packages, (ROOT / "pytest-skerry/pytest_skerry").glob("*.py")))
    assert imported - sys.stdlib_module_names == {"pytest", "pytest_skerry"}


def test_transitive_and_development_packages_do_not_count(tmp_path: Path) -> None:
    file = tmp_path / "module.py"
    file.write_text("import os, yaml, pytest\ndef later():\n    from frozenlist import FrozenList\n")
    assert undeclared(file, PRODUCT_EXTRAS) == ["frozenlist", "pytest"]

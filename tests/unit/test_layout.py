"""Nothing imports a test module, and the benchmarks and tools work without the tests.

A helper that several tests need belongs in ``tests/support``, or in ``testbed`` if a benchmark or tool needs it too.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TEST_MODULE = r"(tests\.(\w+\.)*)?(test_\w+|soak_\w+|conftest)"
FORBIDDEN = {
    "tests": TEST_MODULE,
    "testbed": "tests|benchmarks|tools|pytest|pytest_asyncio",
    "benchmarks": "tests",
    "tools": "tests",
}
"""For each folder, a pattern for the modules and packages that it must not load."""


def loaded_modules(source: str) -> list[str]:
    """Return the dotted names that the source imports, or passes to ``python -m`` in an argument list.

    This searches the text and not the syntax tree, so that it also covers programs in strings.
    """
    modules = re.findall(r'(?:"-m",|import_module\()\s*"([\w.]+)', source)
    for package, names in re.findall(r"\b(?:from \.*([\w.]*) )?import (\([^)]*\)|[\w., ]+)", source):
        modules += [f"{package}.{name}".lstrip(".") for name in re.findall(r"[\w.]+", names)]
    return modules


def violations(folder: str, source: str) -> list[str]:
    return [module for module in loaded_modules(source) if re.match(rf"({FORBIDDEN[folder]})\b", module)]


@pytest.mark.parametrize("folder", FORBIDDEN)
def test_folder_loads_no_forbidden_module(folder: str) -> None:
    files = set((ROOT / folder).rglob("*.py")) - {Path(__file__)}  # this file has the bad examples below
    assert files
    assert [f"{file}: {module}" for file in sorted(files) for module in violations(folder, file.read_text())] == []


@pytest.mark.parametrize(
    ("folder", "source"),
    [
        ("tests", "from tests.unit.test_demo import helper"),
        ("tests", "from tests.e2e import (\n    helpers,\n    soak_ml,\n)"),
        ("tests", "from .conftest import cluster"),
        ("testbed", "import os, pytest"),
        ("benchmarks", 'run([sys.executable, "-m", "tests.support.images"])'),
        ("tools", 'PROGRAM = "import sys; import tests.support.images"'),
    ],
)
def test_forbidden_import_is_detected(folder: str, source: str) -> None:
    assert violations(folder, source)

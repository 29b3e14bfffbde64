"""``make quick``: lint the files that differ from a commit, and run the fast tests that are closest to them.

This is for use while you work. It does not follow a change into other packages; ``.ci/run`` does.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path

TESTS = Path("tests")
UNIT = TESTS / "unit"
SIMULATION = TESTS / "simulation"
SYSTEM = (TESTS / "integration", TESTS / "e2e")
NO_TESTS_COLLECTED = 5
"""The exit code of pytest if all selected tests are slow."""


def changed_files(base: str) -> list[Path]:
    """Return the files that differ from the commit `base`, including new and deleted ones."""
    tracked = ["git", "diff", "-z", "--name-only", "--no-renames", base, "--"]
    untracked = ["git", "ls-files", "-z", "--others", "--exclude-standard"]
    names = subprocess.check_output(tracked, text=True) + subprocess.check_output(untracked, text=True)
    return [Path(name) for name in names.split("\0") if name]


def closest_tests(file: Path) -> set[Path]:
    """Return the test files to run for a changed file. All paths are relative to the repository's root."""
    package = file.parts[0]
    if file.is_relative_to(TESTS) and file.name.startswith("test_"):
        return {file} & _tests_in(file.parent)
    if file.suffix == ".md" or package in ("docs", "examples") or len(file.parts) == 1:
        return set(UNIT.glob("test_*.py"))  # these check the documentation and the repository as a whole
    if package == "tests" and file.suffix != ".py":
        return _tests_in(file.parent)
    if not (UNIT / package).is_dir():
        return _importers(file, TESTS)
    folder = Path(*file.parts[:2])
    mirrored = _tests_in(UNIT / folder) or _tests_in(UNIT / package)
    return mirrored | _tests_in(SIMULATION / folder) | _importers(file, UNIT / package)


def _tests_in(folder: Path) -> set[Path]:
    return {test for test in folder.rglob("test_*.py") if not any(map(test.is_relative_to, SYSTEM))}


def _importers(file: Path, folder: Path) -> set[Path]:
    """Return the tests in `folder` that import the module in `file` directly."""
    package, module = re.escape(".".join(file.parent.parts)), re.escape(file.stem)
    imports = re.compile(rf"\b{package}(\.| import .*\b){module}\b")
    return {test for test in _tests_in(folder) if imports.search(test.read_text())}


def lint_commands(changed: list[Path]) -> list[list[str]]:
    """Return the checks of ``make lint``, limited to the changed files where the tool allows that."""
    sources = [str(file) for file in changed if file.suffix == ".py" and file.exists()]
    packages = tomllib.loads(Path("pyproject.toml").read_text())["tool"]["mypy"]["packages"]
    typed = [source for source in sources if any(source.replace("/", ".").startswith(f"{name}.") for name in packages)]
    commands = []
    if sources:
        commands += [["ruff", "check", *sources], ["ruff", "format", "--check", *sources]]
    if typed:
        commands += [["lint-imports"], ["mypy", "--explicit-package-bases", *typed]]
    if any(file.suffix == ".js" for file in changed):
        commands.append(["python", "tools/lint_javascript.py"])
    return commands


def main(base: str) -> int:
    """Check the changes since the commit `base`, and return the exit code."""
    try:
        changed = changed_files(base)
    except subprocess.CalledProcessError:
        return 2  # git has said why
    if not changed:
        print(f"Nothing was checked: no file differs from {base}. To check commits, use `make quick BASE=HEAD~1`.")
        return 0

    programs = Path(sys.executable).parent
    for program, *arguments in lint_commands(changed):
        ran = subprocess.run([programs / program, *arguments], stdout=subprocess.PIPE, text=True)
        if ran.returncode != 0:
            print(ran.stdout, end="")
            return 1

    tests = {file: closest_tests(file) for file in changed}
    selected = sorted({test for files in tests.values() for test in files})
    code = 0
    if selected:
        options = ["--quiet", "--stage=gate", "--numprocesses=auto", "--dist=worksteal"]
        code = subprocess.run([sys.executable, "-m", "pytest", *options, *selected]).returncode
    for file in changed:
        if code == NO_TESTS_COLLECTED or not tests[file]:
            print(f"No fast test was run for {file}.")
    return 0 if code == NO_TESTS_COLLECTED else code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))

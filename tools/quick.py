"""``make quick``: lint the files that differ from a commit, and run the gate's tests that are closest to them.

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
INTEGRATION = TESTS / "integration"
SYSTEM = (INTEGRATION, TESTS / "e2e")
NO_TESTS_COLLECTED = 5
"""The exit code of pytest if all selected tests are slow."""
AREAS = {
    "agents": "integration/agents/test_with_replicas",
    "agents/capture": "integration/agents/test_capture",
    "agents/connection": "integration/agents/test_session integration/scheduler/test_leases",
    "agents/faults": "e2e/chaos/test_chaos_endpoint e2e/chaos/test_volume_faults e2e/chaos/test_bad_syncs",
    "agents/health": "e2e/test_health",
    "agents/images": "integration/agents/test_*images e2e/runtimes/test_images",
    "agents/migration": "e2e/runtimes/test_migration",
    "agents/network": "integration/agents/test_node_network e2e/networking/test_networking",
    "agents/node": "integration/agents/test_node_checks e2e/runtimes/test_hardware",
    "agents/prestart": "e2e/test_containers e2e/security/test_secrets",
    "agents/storage": "e2e/test_storage",
    "agents/supervision": "integration/agents/test_workloads e2e/test_containers e2e/test_restarts",
    "agents/wasm": "integration/agents/test_functions e2e/runtimes/test_function*",
    "chaos": "e2e/chaos/test_experiments",
    "chaos/backends": "e2e/chaos/test_*_inject e2e/chaos/test_toxiproxy_client",
    "chaos/report": "e2e/chaos/test_playback e2e/chaos/test_trace_view",
    "chaos/search": "e2e/chaos/test_campaigns",
    "chaos/simulation": "",  # it starts no process
    "chaos/system": "e2e/chaos/test_own_software e2e/chaos/test_assertions e2e/chaos/test_exec",
    "cluster": "integration/scheduler/test_cluster",
    "cluster/identity": "e2e/security/test_tls e2e/operations/test_certificate_expiry",
    "cluster/telemetry": "integration/scheduler/test_trace_api e2e/operations/test_monitoring",
    "deploy": "e2e/operations/test_deployment e2e/operations/test_monitoring",
    "docker": "e2e/test_compose",
    "docker-compose.yml": "e2e/test_compose",
    "examples": "e2e/test_examples",
    "pytest-skerry": "integration/test_pytest_relay e2e/chaos/test_pytest_plugin",
    "raft": "integration/raft/node/test_driver integration/scheduler/test_cluster",
    "raft/storage": "integration/scheduler/test_damaged_log integration/scheduler/test_full_disk",
    "scheduler": "integration/scheduler/test_cluster",
    "scheduler/api": "integration/scheduler/test_authorization integration/scheduler/test_bad_input",
    "scheduler/features/autoscaling": "e2e/networking/test_services e2e/autoscaling/test_predictive",
    "scheduler/features/learning": "e2e/test_learning",
    "scheduler/features/rebalancing": "e2e/test_rebalancing",
    "scheduler/jobspec": "integration/scheduler/test_compose_normalise e2e/test_examples",
    "scheduler/leases": "integration/scheduler/test_leases e2e/test_isolated_agents",
    "scheduler/planner": "integration/scheduler/test_scheduling_failover integration/scheduler/test_shards",
    "scheduler/provisional": "e2e/test_available",
    "scheduler/replication": "integration/scheduler/test_snapshots integration/scheduler/test_restore",
    "scheduler/sessions": "integration/scheduler/test_*session*",
    "scheduler/state": "integration/scheduler/test_snapshots e2e/test_everyday",
    "skerry": "e2e/test_cli",
    "skerry/client": "integration/scheduler/test_client_failover",
    "skerry/dashboard": "e2e/chaos/test_dashboard*",
    "skerry/dev": "e2e/test_dev",
    "skerry/experiments": "e2e/chaos/test_experiments e2e/chaos/test_interrupted_runs",
    "skerry/gateway": "e2e/networking/test_gateway",
    "skerry/replay": "e2e/test_replay",
}
"""The system tests of each part of the repository, as globs below ``tests``. The longest matching path counts.

Imports do not show them, because most system tests only run commands.
"""


def changed_files(base: str) -> list[Path]:
    """Return the files that differ from the commit `base`, including new and deleted ones."""
    tracked = ["git", "diff", "-z", "--name-only", "--no-renames", base, "--"]
    untracked = ["git", "ls-files", "-z", "--others", "--exclude-standard"]
    names = subprocess.check_output(tracked, text=True) + subprocess.check_output(untracked, text=True)
    return [Path(name) for name in names.split("\0") if name]


def closest_tests(file: Path) -> set[Path]:
    """Return the unit and simulation tests for a changed file. All paths are relative to the repository's root."""
    return {test for test in _candidates(file) if not is_system_test(test)}


def closest_system_tests(file: Path) -> set[Path]:
    """Return the system tests for a changed file: those of its area, and the integration tests that mirror it."""
    if file.suffix == ".md":
        return set()
    if file.parts[0] in ("tests", "testbed", "benchmarks"):
        return set(filter(is_system_test, _candidates(file)))
    area = next((path.as_posix() for path in (file, *file.parents) if path.as_posix() in AREAS), "")
    listed = {test for pattern in AREAS.get(area, "").split() for test in TESTS.glob(f"{pattern}.py")}
    # A whole package's folder would take minutes, so only that of a sub-package counts.
    mirrored = _tests_in(INTEGRATION.joinpath(*file.parts[:2])) if len(file.parts) > 2 else set()
    return listed | mirrored


def is_system_test(file: Path) -> bool:
    """Return whether a file is one of the tests with real processes."""
    return any(map(file.is_relative_to, SYSTEM))


def _candidates(file: Path) -> set[Path]:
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
    return set(folder.rglob("test_*.py"))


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

    tests = {file: closest_tests(file) | closest_system_tests(file) for file in changed}
    selected = sorted({test for files in tests.values() for test in files})
    system = list(filter(is_system_test, selected))
    fast = [test for test in selected if test not in system]
    has_run = False
    # The fast tests come first, so that a simple mistake does not have to wait for a cluster.
    for files, distribution in ((fast, "worksteal"), (system, "loadgroup")):
        options = ["--quiet", "--stage=gate", "--numprocesses=auto", f"--dist={distribution}"]
        code = subprocess.call([sys.executable, "-m", "pytest", *options, *files]) if files else NO_TESTS_COLLECTED
        if code not in (0, NO_TESTS_COLLECTED):
            return code
        has_run = has_run or code == 0
    for file in changed:
        if not (has_run and tests[file]):
            print(f"No test was run for {file}.")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))

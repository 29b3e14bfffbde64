"""The demo reports only events that happened. These tests run it with a script in place of ``skerry``."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

DEMO = Path(__file__).resolve().parents[2] / "examples" / "demo.sh"
FAKE_SKERRY = """#!/bin/sh
case "$*" in
  status) echo "healthy; survives 1 more replica failure" ;;
  "node ls"*) echo '{"nodes": [{"isolation": {"why": ""}}]}' ;;
  *--limits) for index in 0 1 2; do echo "ticker.$index  matches the job"; done ;;
  *memory-hog*) echo "error: signal 9 (oom); BackoffLimitExceeded [job-failed]" >&2; exit 1 ;;
  *impossible*) echo "error: it can never run [never-fits]" >&2; exit 1 ;;
  *waiting*) exit 3 ;;
  explain*) echo "2 of 6 allocations wait; 0 of 4 nodes fit: 4 fail cpu" ;;
  chaos*) printf '  %s = 7\\n' elect_ms unavailable_ms acked acked_lost placed_during_fault; exit 0 ;;
  "trace check"*) echo "invariants: 44 passed, 0 failed, 32 not checked" ;;
esac
"""


def run_demo(root: Path, skerry: str, *flags: str) -> subprocess.CompletedProcess[str]:
    (root / "examples").mkdir()
    demo = shutil.copy(DEMO, root / "examples")
    (root / "skerry").write_text(skerry)
    (root / "skerry").chmod(0o755)
    environment = os.environ | {"PATH": f"{root}:{os.environ['PATH']}"}
    return subprocess.run([demo, *flags], env=environment, capture_output=True, text=True)


@pytest.mark.parametrize("flags", [(), ("--verbose",)])
def test_commands_are_logged_and_printed_only_when_verbose(tmp_path: Path, flags: tuple[str, ...]) -> None:
    result = run_demo(tmp_path, FAKE_SKERRY, *flags)
    assert result.returncode == 0, result.stderr
    assert "A new leader was elected in 7 ms" in result.stdout
    assert ("$ skerry status\nhealthy" in result.stdout) == bool(flags)
    assert "$ skerry status\nhealthy" in (tmp_path / "out/demo/demo.log").read_text()


@pytest.mark.parametrize(
    ("expected", "instead", "claim"),
    [
        ("in 0 1 2", "in 0 1", "enforces their limits"),
        ("signal 9 (oom)", "code 127", "exceeded its memory limit"),
        ("[never-fits]", "[invalid-job]", "was rejected"),
        ("exit 3", "exit 0", "partly fits"),
        ("exit 0", "exit 1", "Verdict: pass"),
        (" elect_ms", "", "was elected"),
        ("44 passed", "0 passed", "invariants held"),
    ],
)
def test_demo_fails_if_an_expected_event_is_missing(tmp_path: Path, expected: str, instead: str, claim: str) -> None:
    result = run_demo(tmp_path, FAKE_SKERRY.replace(expected, instead))
    assert result.returncode == 1
    assert claim not in result.stdout
    assert result.stderr.startswith("$ skerry ")

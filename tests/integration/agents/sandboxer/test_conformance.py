"""Run the sandboxer conformance suite on this machine's cgroups."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from agents.sandboxer_client import PYTHON_PATH
from testbed.cgroups import HOST_KINDS
from tests.support.budget import sample
from tests.support.sandboxer.decoys import Decoys

ROOT = next(path for path in Path(__file__).resolve().parents if (path / "pyproject.toml").exists())


@pytest.mark.root
@pytest.mark.parametrize("kind", sample(HOST_KINDS, in_ci=HOST_KINDS[:1]))
def test_the_conformance_suite_passes_on_this_machine(kind: str, tmp_path: Path, other_cgroups: Decoys) -> None:
    command = [sys.executable, "-S", "-s", str(ROOT / "tests/integration/qemu/conformance.py"), kind, str(tmp_path)]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": PYTHON_PATH}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-2000:]
    summary = json.loads(done.stdout.splitlines()[-1].removeprefix("CONFORMANCE "))
    assert (summary["kind"], summary["ran"], summary["failed"], summary["skipped"]) == (kind, 16, [], 0)

"""Run unit tests that are written in JavaScript, with the Deno that pip has installed."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import deno


def run_javascript_tests(folder: Path, scratch: Path) -> None:
    """Run the ``*.test.js`` files in `folder`, and fail with their output unless some ran and all passed.

    The tests run in the directory `scratch`, and may read its files. They have no other permission.
    """
    options = ["--no-config", "--no-check", "--no-remote", "--no-npm", f"--allow-read={scratch}"]
    ran = subprocess.run(
        [deno.find_deno_bin(), "test", *options, *sorted(folder.glob("*.test.js"))],
        cwd=scratch,
        env=os.environ | {"DENO_DIR": str(scratch / "cache"), "DENO_NO_UPDATE_CHECK": "1", "NO_COLOR": "1"},
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr

"""The two sides of an upgrade: the files of a released commit, and those of this checkout."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def export_commit(commit: str, directory: Path) -> Path:
    """Write a commit's files into `directory`, and return it. That needs the Git history."""
    directory.mkdir(parents=True, exist_ok=True)
    command = ["git", "-c", "tar.umask=022", "archive", commit]  # a checkout's modes, which Docker's cache compares
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
    return directory


def export_checkout(directory: Path) -> Path:
    """Write this checkout's files, with its uncommitted changes, into `directory`, and return it."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    for name in os.fsdecode(listed).split("\0"):
        if (ROOT / name).is_file():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, directory / name)
    return directory

"""``python -m`` puts the working directory first on the path, so a user's ``dns.py`` could run as root."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("skerry", "raft", "cluster", "scheduler", "agents", "chaos")
LAUNCH = re.compile(r'sys\.executable,(?:\s*"-\w",|\s*#.*)*\s*"-[mc]"')


def test_child_interpreters_do_not_import_from_the_working_directory() -> None:
    files = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    launches = [(file.name, launch) for file in files for launch in LAUNCH.findall(file.read_text())]
    assert len(launches) >= 10
    assert [name for name, launch in launches if '"-P"' not in launch and '"-I"' not in launch] == []

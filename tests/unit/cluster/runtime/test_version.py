"""The build version identifies the source code that a replica runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.runtime import version


def test_source_change_alters_the_build_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(version, "__file__", str(tmp_path / "cluster" / "program.py"))
    for part in version.PACKAGES:
        (tmp_path / part / "state").mkdir(parents=True)
    source = tmp_path / "scheduler" / "state" / "commands.py"
    source.write_text("VERSION = 6\n")
    version.build_version.cache_clear()
    before = version.build_version()
    source.write_text("VERSION = 7\n")
    assert version.build_version() == before, "a running program stays what it was"
    version.build_version.cache_clear()
    after = version.build_version()
    version.build_version.cache_clear()
    assert before != after

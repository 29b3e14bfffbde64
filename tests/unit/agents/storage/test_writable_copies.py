"""Copies of config maps in volumes that workloads change."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest

from agents.prestart.secret_files import File
from agents.storage.writable_copies import update_copies


def copy(volume: Path, texts: dict[str, str], mode: int = 0o640) -> None:
    volume.mkdir(exist_ok=True)
    update_copies(volume, "", [File(path, text.encode(), mode) for path, text in texts.items()], (-1, -1), 0)


def contents(directory: Path) -> dict[str, str]:
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


def test_only_changes_of_the_source_replace_those_of_the_workload(tmp_path: Path) -> None:
    volume = tmp_path / "data"
    copy(volume, dict.fromkeys(("edited", "renamed", "both", "old/file"), "1"))
    (volume / "edited").write_text("own")
    (volume / "both").write_text("own")
    (volume / "renamed").rename(volume / "moved")
    copy(volume, {"edited": "1", "renamed": "1", "both": "2", "old": "2"})
    assert contents(volume) == {"edited": "own", "moved": "1", "both": "2", "old": "2"}


@pytest.mark.parametrize("source", [{"deep/file": "2"}, {"deep/new/file": "2"}, {"deep/file": "1"}, {}])
@pytest.mark.parametrize("link", ["deep", "deep/file"])
def test_symlink_does_not_lead_out_of_the_volume(tmp_path: Path, link: str, source: dict[str, str]) -> None:
    volume, outside = tmp_path / "data", tmp_path / "outside"
    copy(volume, {"deep/file": "1"})
    shutil.move(volume, outside)
    (volume / link).parent.mkdir(parents=True)
    (volume / link).symlink_to(outside / link)
    with contextlib.suppress(OSError):
        copy(volume, source, mode=0o666)
    assert contents(outside) == {"deep/file": "1"}
    assert (outside / "deep/file").stat().st_mode & 0o777 == 0o640


def test_new_mode_of_the_source_keeps_what_the_workload_wrote(tmp_path: Path) -> None:
    volume = tmp_path / "data"
    copy(volume, {"database": "seed", "deleted": "seed"})
    (volume / "database").write_text("own")
    (volume / "deleted").unlink()
    copy(volume, {"database": "seed", "deleted": "seed"}, mode=0o664)
    assert contents(volume) == {"database": "own"}
    assert (volume / "database").stat().st_mode & 0o777 == 0o664

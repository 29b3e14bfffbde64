"""Rotation of a log that another process keeps open."""

from __future__ import annotations

from pathlib import Path

from cluster.runtime.files import rotate_log


def test_writer_continues_in_the_emptied_file_and_only_the_newest_bytes_are_saved(tmp_path: Path) -> None:
    file, previous = tmp_path / "n1.log", tmp_path / "n1.log.1"
    file.touch(mode=0o600)
    with file.open("ab", buffering=0) as writer:
        writer.write(b"one\n")
        rotate_log(file, 4)
        assert not previous.exists()
        writer.write(b"two\n")
        rotate_log(file, 4)
        writer.write(b"three\n")
    assert (previous.read_bytes(), file.read_bytes()) == (b"two\n", b"three\n")
    assert previous.stat().st_mode & 0o777 == 0o600, "a log can contain the dashboard's login URL"


def test_missing_log_is_not_created(tmp_path: Path) -> None:
    rotate_log(tmp_path / "n1.log", 4)
    assert not list(tmp_path.iterdir())

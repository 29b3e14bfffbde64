"""The catalog file, through which the DNS server and the next agent follow the catalog."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from agents.network import files
from agents.network.files import CatalogReader, CatalogWriter
from scheduler.model.networking.catalog import Catalog, CatalogChanges, CatalogUpdate
from tests.support.catalogs import history


def test_reader_follows_snapshots_and_deltas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "DELTA_BYTES_MIN", 500)
    writer, written, followed, snapshots = CatalogWriter(tmp_path / "catalog"), Catalog(), Catalog(), 0
    with contextlib.closing(CatalogReader(tmp_path / "catalog")) as reader:
        for full, _ in history(1, 60):
            delta = CatalogChanges.between(written, full).as_update(full.index, since=1)
            written.merge(delta)
            if writer.needs_snapshot:
                writer.write_snapshot((full, None))
                snapshots += 1
            else:
                writer.append(delta)
            if full.index % 3 == 0:
                assert reader.refresh()
                update = reader.catalogs.take_update()
                followed = followed if update.since else Catalog()
                followed.merge(update)
                assert not CatalogChanges.between(followed, full)
        assert not reader.refresh()
    assert 2 < snapshots < 20


def test_reader_waits_for_the_rest_of_a_record_and_survives_garbage(tmp_path: Path) -> None:
    path = tmp_path / "catalog"
    writer = CatalogWriter(path)
    writer.write_snapshot((CatalogUpdate(0, 1), None))
    writer.append(CatalogUpdate(0, 2, 1))
    whole = path.read_bytes()
    with contextlib.closing(CatalogReader(path)) as reader:
        for content, index in ((whole[:-1], 1), (whole, 2), (whole + b"\0\0\0\1\xc1", 2)):
            path.write_bytes(content)
            reader.refresh()
            assert reader.catalogs.current.index == index


def test_failed_append_asks_for_a_snapshot(tmp_path: Path) -> None:
    writer = CatalogWriter(tmp_path / "catalog")
    writer.write_snapshot((CatalogUpdate(0, 1), None))
    assert not writer.needs_snapshot
    (tmp_path / "catalog").unlink()
    with pytest.raises(FileNotFoundError):
        writer.append(CatalogUpdate(0, 2, 1))
    assert writer.needs_snapshot

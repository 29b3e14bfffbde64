"""A cut-off node prefers the endpoints that it reaches."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agents.network import cut_off, files
from agents.network.overlay import NodeCatalog
from scheduler.model.networking.catalog import CatalogUpdate, Endpoint, Service

WEB = Service("default", "web", "10.96.0.2", (), ("default/web",))
NEAR, FAR = (Endpoint(f"default/web.{n}", 1, f"10.192.{n}.2", f"a{n}", f"192.0.2.{n}", (), True) for n in (0, 1))
NEAR_KEY, FAR_KEY = (NEAR.allocation, 1), (FAR.allocation, 1)


def served(node: NodeCatalog) -> list[str]:
    return [endpoint.node for endpoint in node.current.members(WEB) or node.current.members(WEB, fallback=True)]


@pytest.mark.parametrize("near", [NEAR, replace(NEAR, ready=False, restarting=True)])
def test_unreachable_endpoints_are_the_last_resort_until_the_quorum_returns(near: Endpoint) -> None:
    published = CatalogUpdate(0, 1, services=(WEB,), endpoints=(near, FAR))
    node = NodeCatalog(published)
    node.set_cut_off(True)
    assert node.set_unreachable((FAR_KEY,))
    assert served(node) == ["a0"]
    assert list(cut_off.probe_targets(node.current, ())) == [NEAR_KEY, FAR_KEY], "it may become reachable again"
    node.set_unreachable((NEAR_KEY, FAR_KEY))
    assert served(node) == ["a0", "a1"]
    assert node.set_cut_off(False)
    assert node.take_update() == published


def test_next_agent_avoids_the_same_endpoints_and_follows_updates(tmp_path: Path) -> None:
    snapshot = files.Snapshot(CatalogUpdate(0, 1, endpoints=(NEAR, FAR)), None, (FAR_KEY,))
    files.CatalogWriter(tmp_path / "catalog").write_snapshot(snapshot)
    reader = files.CatalogReader(tmp_path / "catalog")
    reader.refresh()
    reader.close()
    assert served(reader.catalogs) == ["a0"]
    reader.catalogs.on_committed(CatalogUpdate(0, 2, 1, gone_endpoints=(NEAR_KEY,)))
    assert served(reader.catalogs) == ["a1"]


@pytest.mark.parametrize("topic", [WEB.id, WEB.address])
def test_services_in_use_are_probed_first(topic: str) -> None:
    unused = [replace(FAR, allocation=f"default/big.{number}") for number in range(cut_off.TARGETS_MAX)]
    node = NodeCatalog(CatalogUpdate(0, 1, services=(WEB,), endpoints=(*unused, FAR)))
    targets = cut_off.probe_targets(node.current, [topic])
    assert (len(targets), next(iter(targets))) == (cut_off.TARGETS_MAX, FAR_KEY)


def test_reader_reports_a_snapshot_that_replaces_a_larger_one_while_it_opens_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, published = tmp_path / "catalog", CatalogUpdate(0, 1, services=(WEB,), endpoints=(NEAR, FAR))
    writer, real_open = files.CatalogWriter(path), Path.open
    writer.write_snapshot(files.Snapshot(published, None, (FAR_KEY,)))

    def open_after_the_heal(self: Path, *arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        writer.write_snapshot(files.Snapshot(published, None))
        return real_open(self, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_after_the_heal)
    with closing(files.CatalogReader(path)) as reader:
        assert reader.refresh()
        assert served(reader.catalogs) == ["a0", "a1"]

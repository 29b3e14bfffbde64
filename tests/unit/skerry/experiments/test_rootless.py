"""What an ordinary user cannot run is refused before a cluster starts."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from agents.sandboxer.linux import firewall
from chaos.scenario.schema import parse_scenario
from skerry.cli.experiments import chaos
from skerry.cli.main import run
from skerry.errors import NeedsRoot
from skerry.experiments import rootless
from tests.support.scenarios import load_scenario


@pytest.fixture(autouse=True)
def ordinary_user_without_nft(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(firewall, "find_tool", lambda _: "")


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ("image: redis", "the image redis"),
        ("initContainers: [{name: a, image: busybox}]", "the image busybox"),
        ("resources: {limits: {memory: 64Mi, cpu: 1}}", "limits its memory and cpu"),
        ("containers: [{name: a, command: [a], resources: {limits: {memory: 64Mi}}}]", "limits its memory"),
        ("containers: [{name: a, command: [a]}]\npod_resources: {limits: {memory: 1Gi}}", "limits its memory"),
        ("resources: {requests: {memory: 64Mi}}", "`nft`"),
    ],
)
def test_refusal_gives_its_reason_and_points_to_compose(tmp_path: Path, fields: str, reason: str) -> None:
    (tmp_path / "app.yaml").write_text(f"name: app\ncommand: [app]\n{fields}\n")
    scenario = parse_scenario('name = "own"\nsystem.files = ["app.yaml"]', str(tmp_path / "own.toml"))
    with pytest.raises(NeedsRoot, match=f"{reason}.*docker-compose up"):
        rootless.check(scenario, ())


def test_experiment_on_skerry_itself_is_not_refused() -> None:
    rootless.check(load_scenario("minority-leader"), ())


def test_dev_cluster_without_root_is_not_used_for_a_system(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(chaos, "read_cluster_info", lambda _: {"chaos_endpoints": {}})
    assert run(["chaos", "run", "store-lost-writes"]) == 2
    printed = capsys.readouterr().err
    assert "not using the cluster" in printed
    assert "`nft`" in printed

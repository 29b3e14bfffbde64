"""The nodes' and the development cluster's files of every release open in place. Newer ones are refused unchanged."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from agents.errors import ForeignDirectory
from agents.images.store import ImageStore
from agents.network.files import CatalogReader
from agents.node.data_dir import DataDir
from agents.sandboxer import adoption, journal, protocol
from agents.sandboxer.cgroups.detect import NoCgroups
from agents.sandboxer_client import OPTIONS_NAME, SandboxerOptions
from agents.storage.volume_mounts import VolumeDirectory
from cluster.compatibility import STORAGE_FORMAT, STORAGE_FORMAT_MIN
from cluster.config.loader import load
from cluster.config.settings import ImagesSection
from cluster.runtime.data_format import read_format, refusal_of
from skerry.dev.credentials import provision_compose
from skerry.dev.layout import load_or_make_layout, write_files
from skerry.errors import DevError
from tests.support.fixtures import facts, releases, unpack_cluster
from tools.fixtures.__main__ import WORK
from tools.fixtures.cluster import DIRECTORY

AGENTS = ("a1", "a2")
each_release = pytest.mark.parametrize("version", releases())


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def set_format(file: Path, format: int) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": format}))


def open_agent(directory: Path) -> DataDir:
    cluster = json.loads((directory.parent / "plan.json").read_text())["cluster"]
    return DataDir.open(directory, node=directory.name, cluster_name=cluster)


@each_release
def test_agent_keeps_its_identity_and_changes_only_its_format(version: str, tmp_path: Path) -> None:
    directory = unpack_cluster(version, tmp_path) / "a1"
    before = contents(directory)
    identity = json.loads(before[directory / "agent.json"])
    open_agent(directory).close()
    changed = {path.name for path, data in contents(directory).items() if before.get(path) != data}
    assert changed <= {"agent.json", "agent.lock"}
    assert json.loads((directory / "agent.json").read_text()) == identity | {"format": STORAGE_FORMAT}


@pytest.mark.parametrize("step", ["fsync", "replace"])
def test_interrupted_migration_of_an_agent_runs_again(step: str, tmp_path: Path) -> None:
    directory = unpack_cluster("0.3.0", tmp_path) / "a1"
    identity = json.loads((directory / "agent.json").read_text())
    # A killed process does not remove its temporary file either.
    with mock.patch(f"os.{step}", side_effect=SystemExit), mock.patch("os.unlink"), pytest.raises(SystemExit):
        open_agent(directory)
    assert json.loads((directory / "agent.json").read_text()) == identity
    open_agent(directory).close()
    assert json.loads((directory / "agent.json").read_text()) == identity | {"format": STORAGE_FORMAT}


@each_release
def test_sandboxers_journals_have_every_running_attempt(version: str, tmp_path: Path) -> None:
    unpack_cluster(version, tmp_path)
    (tmp_path / "groups").mkdir()
    recovered = set()
    for agent in AGENTS:
        parsed = journal.parse((tmp_path / agent / protocol.JOURNAL_NAME).read_bytes())
        assert not parsed.corrupt
        recovery = adoption.rebuild(NoCgroups(str(tmp_path / "groups")), parsed.records, "another boot")
        recovered |= {(agent, *attempt.meta.key) for attempt in recovery.state.attempts}
        assert msgspec.json.decode((tmp_path / agent / OPTIONS_NAME).read_bytes(), type=SandboxerOptions).node == agent
    allocations = [allocation for job in facts(version)["jobs"].values() for allocation in job["allocations"]]
    running = {(found["node"], found["id"], found["epoch"]) for found in allocations if found["state"] == "running"}
    assert running
    assert running <= recovered


@each_release
async def test_volumes_images_and_catalogs_are_found(version: str, tmp_path: Path) -> None:
    unpack_cluster(version, tmp_path)
    volumes = {name: agent for agent in AGENTS for name in await VolumeDirectory(tmp_path / agent).scan()}
    assert volumes == {f"default/{row['name']}": row["node"] for row in facts(version)["volumes"]}
    (boxed,) = facts(version)["jobs"]["default/boxed"]["allocations"]
    images = ImageStore(tmp_path / boxed["node"] / "images", ImagesSection()).names()
    assert "docker.io/library/sleeper:1" in images
    with closing(CatalogReader(tmp_path / "a1/network/catalog")) as reader:
        assert reader.refresh()
        assert reader.catalogs.committed.network


@each_release
def test_development_cluster_keeps_its_plan_and_keys(version: str, tmp_path: Path) -> None:
    unpack_cluster(version, tmp_path)
    for file in tmp_path.glob("*.toml"):  # for whoever starts a process from such a file
        file.write_text(file.read_text().replace(str(WORK / DIRECTORY), str(tmp_path)))
        assert load(file, {}).config.cluster.name
    keys = {name: (tmp_path / name).read_bytes() for name in ("token", "secrets-key", "ca.pem", "ca-key.pem")}
    plan = json.loads((tmp_path / "plan.json").read_text())
    load_or_make_layout(tmp_path, None, None, None, None)  # a start that is interrupted here
    for _ in range(2):
        write_files(tmp_path, load_or_make_layout(tmp_path, None, None, None, None), {})
    assert json.loads((tmp_path / "plan.json").read_text()) == plan | {"format": STORAGE_FORMAT}
    assert {name: (tmp_path / name).read_bytes() for name in keys} == keys


def copy_replica(directory: Path) -> None:
    (directory / "n2").rename(directory / "original")
    shutil.copytree(directory / "original", directory / "n2")


def remove_replicas(directory: Path) -> None:
    for replica in ("n1", "n2", "n3"):
        shutil.rmtree(directory / replica)


def check_out_lock(directory: Path) -> None:
    (directory / "dev.lock").unlink()
    os.close(os.open(directory / "dev.lock", os.O_CREAT, 0o400))


def extract_lock(directory: Path) -> None:
    os.utime(directory / "dev.lock", (1, 1))


@pytest.mark.parametrize("plant", [copy_replica, remove_replicas, check_out_lock, extract_lock])
def test_claiming_to_be_0_3_0_does_not_get_a_copy_past_the_check_of_its_origin(plant, tmp_path: Path) -> None:
    plant(unpack_cluster("0.3.0", tmp_path))
    with pytest.raises(DevError, match="copied from elsewhere"):
        load_or_make_layout(tmp_path, None, None, None, None)
    assert not (tmp_path / "origin").exists()


def test_compose_volumes_of_0_3_0_keep_their_keys(tmp_path: Path) -> None:
    provision_compose(tmp_path, "compose", ["n1"], ["a1"])
    expected = contents(tmp_path / "ca")
    set_format(tmp_path / "ca/format.json", STORAGE_FORMAT_MIN)
    provision_compose(tmp_path, "compose", ["n1"], ["a1"])
    assert contents(tmp_path / "ca") == expected


def test_newer_data_is_refused_unchanged(tmp_path: Path) -> None:
    cluster, volumes = unpack_cluster(releases()[-1], tmp_path / "dev"), tmp_path / "volumes"
    provision_compose(volumes, "compose", ["n1"], ["a1"])
    for file in (cluster / "plan.json", cluster / "a1/agent.json", volumes / "ca/format.json"):
        set_format(file, STORAGE_FORMAT + 1)
    before = contents(tmp_path)
    with pytest.raises(DevError, match="newer version"):
        load_or_make_layout(cluster, None, None, None, None)
    with pytest.raises(DevError, match="newer version"):
        provision_compose(volumes, "compose", ["n1"], ["a1"])
    with pytest.raises(ForeignDirectory, match="newer version"):
        open_agent(cluster / "a1")
    sandboxer = [sys.executable, "-m", "agents.sandboxer", f"--dir={cluster / 'a1'}", "--node=a1", "--cluster=newer"]
    assert "newer version" in subprocess.run(sandboxer, capture_output=True, text=True, timeout=30).stderr
    assert contents(tmp_path) == before


@pytest.mark.parametrize("found", [0, STORAGE_FORMAT_MIN - 1, STORAGE_FORMAT + 1])
def test_refusal_names_a_backup_and_no_deletion(found: int) -> None:
    refusal = refusal_of(found, "the directory")
    assert refusal is not None
    assert "backup" in refusal.hint
    assert not any(word in refusal.hint for word in ("delete", "remove", "down -v"))


@pytest.mark.parametrize("text", ["", "[]", '{"format": "18"}', '{"format": null}'])
def test_damaged_file_is_left_to_its_reader(text: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text(text)
    assert read_format(tmp_path / "file") is None

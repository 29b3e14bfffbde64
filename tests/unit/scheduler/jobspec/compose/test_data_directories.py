"""What an experiment makes of the directories that a Compose project mounts."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from chaos.errors import ScenarioInvalid
from chaos.system.schema import System
from scheduler.jobspec.compose.git_index import tracked_files
from scheduler.jobspec.compose.normalise import Compose
from scheduler.jobspec.manifest import Bundle
from tests.support.jobspec.compose_projects import Json, bind, project


def fill(directory: Path, names: str, size: int = 1) -> None:
    for name in names.split():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(b"x" * size)


def experiment(directory: Path, *mounts: Json, choices: Any = None, **fields: Any) -> Bundle:
    (directory / "compose.yaml").write_text("services: {}")
    model = {"name": "shop", "services": {"db": {"image": "db", "volumes": list(mounts), **fields}}}
    with patch.object(Compose, "model", return_value=model):
        return System((str(directory / "compose.yaml"),), bind_mounts=choices or {}).bundle({})


def copied(bundle: Bundle) -> set[str]:
    stored = [volume.get("configMap") or volume.get("secret") for volume in bundle.jobs[0]["volumes"]]
    return {item["path"] for source in stored if source for item in source["items"]}


@pytest.mark.parametrize("size", [1, 600_000])
@pytest.mark.parametrize(
    ("source", "target", "names"),
    [
        ("data/db1", "/var/lib/db", "journal"),
        ("n1", "/data", "values.json .gitignore"),
        ("pg", "/pg", "PG_VERSION postgresql.conf base/1/112"),
        ("mongo-config-1", "/data/configdb", "WiredTiger"),
        ("r1", "/data", "nodes.conf"),
        ("e1", "/etcd", "member/wal/0.wal"),
        ("node1", "/srv/node", "store.db"),
        ("es", "/usr/share/elasticsearch/data", "node.lock"),
        ("logs", "/var/log/app", "out"),
    ],
)
def test_data_starts_empty(tmp_path: Path, source: str, target: str, names: str, size: int) -> None:
    fill(tmp_path / source, names, size)
    bundle = experiment(tmp_path, bind(source, target))
    assert not copied(bundle)
    assert f"./{source} starts empty" in bundle.warnings[0]


@pytest.mark.parametrize(
    ("source", "target", "names"),
    [
        ("data/nginx", "/etc/nginx/sites", "default"),
        ("db", "/docker-entrypoint-initdb.d", "shop.dump"),
        ("db", "/data", "schema.sql rows"),
        ("web", "/app", "shop/main.py db.sqlite3 dump.rdb"),
        ("r1", "/data", "redis.conf users"),
        ("data", "/app/data", "products.json users.csv"),
        ("grafana", "/var/lib/grafana/dashboards", "main.json"),
        ("conf", "/data", "members"),
        ("mock", "/app", "db.json data.json"),
        ("tools", "/opt/tools", "server"),
    ],
)
def test_input_is_copied(tmp_path: Path, source: str, target: str, names: str) -> None:
    fill(tmp_path / source, names)
    assert copied(experiment(tmp_path, bind(source, target))) == set(names.split())


def test_data_is_copied_if_read_only_or_chosen_or_outside_an_experiment(tmp_path: Path) -> None:
    fill(tmp_path, "data/journal")
    assert copied(experiment(tmp_path, bind("data", "/data", read_only=True)))
    assert copied(experiment(tmp_path, bind("data", "/data"), choices={"./data/": "copy"}))
    assert copied(project({"db": {"volumes": [bind("data", "/data")]}}, tmp_path))


def test_unreadable_directory_starts_empty_unless_it_is_configuration(tmp_path: Path) -> None:
    fill(tmp_path, "one/file")
    denied = PermissionError(13, "Permission denied")  # modes do not stop root
    with patch.object(os, "scandir", side_effect=denied), patch.object(os, "listdir", side_effect=denied):
        assert experiment(tmp_path, bind("one", "/srv")).starts_empty == {"one": True}
        with pytest.raises(ScenarioInvalid, match="Permission denied"):
            experiment(tmp_path, bind("one", "/certs"))


def test_configuration_among_data_is_kept_if_the_command_names_it(tmp_path: Path) -> None:
    fill(tmp_path / "r1", "redis.conf nodes.conf dump.rdb")
    command = ["redis-server", "/data/redis.conf", "--cluster-config-file", "nodes.conf"]
    bundle = experiment(tmp_path, bind("r1", "/data"), command=command)
    assert copied(bundle) == {"redis.conf"}
    assert "starts empty except for redis.conf" in bundle.warnings[0]


def track(repository: Path, *options: str) -> None:
    environment = {"PATH": os.environ["PATH"]}  # in a Git hook, variables name the enclosing repository
    for arguments in (["init", "--quiet", *options], ["add", "."]):
        subprocess.run(["git", *arguments], cwd=repository, env=environment, check=True)


@pytest.mark.parametrize("options", [(), ("--separate-git-dir=../git",)])
def test_tracked_files_are_kept_unless_the_scenario_chooses_empty(tmp_path: Path, options: tuple[str, ...]) -> None:
    shop = tmp_path / "repository/shop"
    fill(shop, "data/products.json data/more/users.json old/shop/data/orders.json")
    track(shop.parent, *options)
    fill(shop, "data/orders.json data/dump.rdb")
    bundle = experiment(shop, bind("data", "/data"))
    assert copied(bundle) == {"products.json", "more/users.json"}
    assert bundle.starts_empty == {"data": False}  # or `chaos init` would choose "empty"
    assert not copied(experiment(shop, bind("data", "/data"), choices={"data": "empty"}))


def test_committed_database_starts_empty(tmp_path: Path) -> None:
    fill(tmp_path, "data/PG_VERSION data/base/1/112")
    track(tmp_path)
    assert not copied(experiment(tmp_path, bind("data", "/data")))


@pytest.mark.parametrize("name", ["myid", "seed.json", "fixtures/users.csv"])
def test_member_id_and_seeds_are_kept_without_git(tmp_path: Path, name: str) -> None:
    fill(tmp_path / "one", f"{name} version-2/snapshot.0")
    assert copied(experiment(tmp_path, bind("one", "/data"))) == {name}


def test_seeds_that_are_too_large_are_refused(tmp_path: Path) -> None:
    fill(tmp_path, "data/seed1.json data/seed2.json", 400_000)
    with pytest.raises(ScenarioInvalid, match=r'too large.*bind_mounts\."data" = "empty"'):
        experiment(tmp_path, bind("data", "/data"))


def test_copy_of_the_project_leaves_out_the_data(tmp_path: Path) -> None:
    fill(tmp_path, "data/journal", 600_000)
    assert copied(experiment(tmp_path, bind("."), bind("data", "/data"))) == {"compose.yaml"}


def test_refusal_names_the_setting_that_empties_a_directory(tmp_path: Path) -> None:
    fill(tmp_path, "one/blob", 600_000)
    with pytest.raises(ScenarioInvalid, match=r'bind_mounts\."one" = "empty"'):
        experiment(tmp_path, bind("one"))
    assert not copied(experiment(tmp_path, bind("one"), choices={"one": "empty"}))


@pytest.mark.parametrize(
    ("source", "chosen", "message"),
    [("data", "date", "not a directory"), ("file", "file", "not a directory"), ("/proc", "/proc", "to the node")],
)
def test_invalid_choice_is_refused(tmp_path: Path, source: str, chosen: str, message: str) -> None:
    fill(tmp_path, "file")
    with pytest.raises(ScenarioInvalid, match=message):
        experiment(tmp_path, bind(source), choices={chosen: "empty"})


def test_forged_index_yields_a_limited_number_of_paths(tmp_path):
    entries = b"".join(b"\0\x0bdata/%06x\0" % number for number in range(60_000))
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git/index").write_bytes(b"DIRC\0\0\0\2" + entries)
    assert len(tracked_files(tmp_path / "data")) == 50_000

"""``skerry examples``, and the references to files that come with Skerry."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import yaml

from cluster.runtime.installation import locate_pages
from skerry.cli.main import run

ROOT = Path(__file__).parents[5]
PACKAGES = ("skerry", "raft", "cluster", "scheduler", "agents", "chaos")


def test_examples_are_copied_with_their_modes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(["examples"]) == 0
    assert Path("examples/stack/web.yaml").read_bytes() == (ROOT / "examples/stack/web.yaml").read_bytes()
    assert os.access("examples/clustered/etcd-certificates.sh", os.X_OK)
    assert not os.access("examples/service.toml", os.X_OK)


def test_function_examples_listen_on_different_ports():
    # Their guide runs them on one cluster. Without root, they share the host's network.
    documents = [yaml.safe_load(file.read_text()) for file in (ROOT / "examples/functions").glob("*.yaml")]
    ports = [port["containerPort"] for document in documents for port in document.get("ports", ())]
    assert len(set(ports)) == len(ports) > 1


def test_existing_files_and_links_are_kept(tmp_path, capsys):
    (tmp_path / "service.toml").write_text("mine")
    (tmp_path / "batch.toml").symlink_to(tmp_path / "elsewhere")
    assert run(["examples", str(tmp_path), "-o", "json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["kept"] == ["batch.toml", "service.toml"]
    assert "redis.yaml" in result["copied"]
    assert (tmp_path / "service.toml").read_text() == "mine"
    assert not (tmp_path / "elsewhere").exists()


def test_file_in_place_of_a_directory_is_an_error(tmp_path, capsys):
    (tmp_path / "stack").write_text("mine")
    assert run(["examples", str(tmp_path)]) == 2
    assert f"cannot write {tmp_path}/stack/" in capsys.readouterr().err
    assert (tmp_path / "stack").read_text() == "mine"


def test_linked_subdirectory_is_refused(tmp_path, capsys):
    for name in ("named", "elsewhere"):
        (tmp_path / name).mkdir()
    (tmp_path / "named/compose").symlink_to(tmp_path / "elsewhere")
    assert run(["examples", str(tmp_path / "named")]) == 2
    assert "named/compose is a symbolic link" in capsys.readouterr().err
    assert list((tmp_path / "elsewhere").iterdir()) == []


def test_only_pages_that_exist_are_located():
    text = "see docs/guides/jobs.md, my/docs/guides/jobs.md or docs/missing.md"
    assert locate_pages(text) == f"see {ROOT}/docs/guides/jobs.md, my/docs/guides/jobs.md or docs/missing.md"


def test_pages_that_the_code_and_the_examples_name_exist():
    files = [file for folder in (*PACKAGES, "examples") for file in (ROOT / folder).rglob("*")]
    texts = {file: file.read_text() for file in files if file.suffix in (".py", ".toml", ".yaml", ".sh", ".js")}
    named = [(file, page) for file, text in texts.items() for page in re.findall(r"\bdocs/[\w/-]+\.md", text)]
    assert named
    assert [(str(file), page) for file, page in named if not (ROOT / page).exists()] == []


def test_example_servers_stay_private_on_a_node_without_a_bridge():
    documents = [
        document for file in (ROOT / "examples").rglob("*.yaml") for document in file.read_text().split("\n---\n")
    ]
    servers = [document for document in documents if re.search(r"^ports:", document, re.MULTILINE)]
    is_private = re.compile(r"SKERRY_LISTEN_IP|network: bridge|runtimeClassName: wasm").search
    assert servers
    assert [server for server in servers if not is_private(server)] == []

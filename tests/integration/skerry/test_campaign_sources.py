"""A campaign resumes only with the system that it began with."""

from __future__ import annotations

import os
import subprocess

import pytest

from chaos.scenario.schema import parse_scenario
from skerry.errors import UsageError
from skerry.experiments.campaign.sources import SOURCES_FILE, check_sources
from skerry.experiments.runs import Experiment

pytestmark = [pytest.mark.docker, pytest.mark.slow]

IMAGE = f"skerry-test-sources-{os.getpid()}:1"
FILES = {
    "chaos.toml": """
name = "store"
duration = "2s"
params.token = {env = "STORE_TOKEN"}
system = {files = ["compose.yaml"], scripts = ["client.sh"], ready = "true"}
expect.check = "sh check.sh; echo 'done'"
""",
    "compose.yaml": """
services:
  store:
    image: IMAGE
    build: .
    env_file: store.env
    environment: {TOKEN: "${token}"}
    volumes: ["./store.conf:/store.conf:ro"]
""".replace("IMAGE", IMAGE),
    "Dockerfile": "FROM scratch\nCOPY program /",
    "program": "",
    "store.env": "MODE=a",
    "store.conf": "sync=a",
    "client.sh": "true",
    "check.sh": "true",
    "image.tar": "layers",
}
CHANGES = {
    "store.env": "a variable",
    "store.conf": "a mounted file",
    "client.sh": "client.sh",
    "check.sh": "check.sh",
    "image.tar": "image.tar",
    "program": IMAGE,
}


def test_each_source_but_no_secret_or_other_file_must_stay_the_same(tmp_path, monkeypatch):
    def check() -> None:
        scenario = parse_scenario(FILES["chaos.toml"], str(tmp_path / "chaos.toml"))
        check_sources(tmp_path, [Experiment(scenario, "", tmp_path)], [str(tmp_path / "image.tar")], print)
        ids.update(subprocess.check_output(["docker", "images", "--quiet", IMAGE], text=True).split())

    ids = set()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    try:
        for secret in ("first-secret", "second-secret"):
            monkeypatch.setenv("STORE_TOKEN", secret)
            (tmp_path / "notes.txt").write_text(secret)
            check()
        for name, reported in CHANGES.items():
            (tmp_path / name).write_text(FILES[name] + "\nB=2")
            with pytest.raises(UsageError, match=f"{reported}.* has changed since the campaign began"):
                check()
            if name != "program":
                (tmp_path / name).write_text(FILES[name])
        (tmp_path / SOURCES_FILE).unlink()  # as the hint says
        check()
    finally:
        subprocess.run(["docker", "rmi", "--force", IMAGE, *ids], capture_output=True, check=False)

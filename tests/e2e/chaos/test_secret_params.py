"""A system that prints its passwords wherever it can, on real processes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.slow]

SYSTEM = """
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: "${password}"}
---
name: app
command: [sh, -c, "echo login $PASSWORD ${token}; exec sleep 600"]
env: {PASSWORD: {secretKeyRef: {name: login, key: password}}}
terminationGracePeriodSeconds: 0
"""
SCENARIO = """
name = "login"
duration = "2s"
cluster = {replicas = 1, agents = 1}
params = {password = "made-up-default", token.env = "TEST_TOKEN"}
system = {files = ["system.yaml"], capture = "payloads"}
at = [{t = "0s", fault = "command", target = "job:app", run = "echo ${token} $PASSWORD", search = true}]
expect = {check = "grep -q ${password} $HISTORY && echo ${token}", waive = ["exercised"]}

[clients]
model = "custom"
per = "job:app"
custom.login.run = "echo $PASSWORD; echo ${token} >&2"
timeout = "20s"
"""


def test_secret_parameters_reach_no_output(tmp_path: Path) -> None:
    (tmp_path / "system.yaml").write_text(SYSTEM)
    (tmp_path / "chaos.toml").write_text(SCENARIO)
    arguments = ["chaos", "run", "chaos.toml", "--temporary", "--out=run", "-v", "--param=password=made-up-password"]
    done = subprocess.run(
        [sys.executable, "-m", "skerry", *arguments],
        cwd=tmp_path,
        env=os.environ | {"TEST_TOKEN": "made-up-token"},
        capture_output=True,
        text=True,
    )
    printed = done.stdout + done.stderr
    assert "the check passed: (hidden)" in printed, printed
    assert printed.index("environment variable TEST_TOKEN") < printed.index("starting a temporary cluster")
    assert "made-up" not in printed
    assert (tmp_path / "run/output/app.0.log").read_text() == "login (hidden) (hidden)\n"
    files = [file for file in (tmp_path / "run").rglob("*") if file.is_file()]
    assert {tmp_path / "run/report.html", tmp_path / "run/evidence.json"} <= set(files)
    assert [file for file in files if b"made-up" in file.read_bytes()] == []

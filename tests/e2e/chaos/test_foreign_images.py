"""Experiments on images of another architecture."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.support import images
from tests.support.emulation import FOREIGN, MACHINE, run_with_emulator, unpacked

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.timeout(400)]

SCENARIO = f"""
name = "foreign"
duration = "1s"
cluster = {{replicas = 1, agents = 1}}
system = {{files = ["compose.yaml"], timeout = "60s", ready = "/busybox uname -m | grep {MACHINE}"}}
"""


def run_foreign(directory: Path, flags: str | None):
    layout = directory / "image"
    layer = images.layer({"/busybox": unpacked("busybox-static", FOREIGN) / "bin/busybox"})
    images.set_tag(layout, images.add_manifest(layout, [layer], FOREIGN, Cmd=["/busybox", "httpd", "-f"]))
    service = {"image": "foreign:1", "platform": f"linux/{FOREIGN}", "stop_grace_period": "0s"}
    (directory / "compose.yaml").write_text(json.dumps({"services": {"db": service}}))
    (directory / "db.toml").write_text(SCENARIO)
    options = ["--temporary", f"--image={images.docker_archive(layout, 'foreign:1')}", f"--out={directory}/run"]
    command = [sys.executable, "-m", "skerry", "chaos", "run", f"{directory}/db.toml", *options]
    return run_with_emulator(*command, flags=flags)


@pytest.mark.slow
def test_emulated_image_runs_and_the_result_says_so(tmp_path):
    done = run_foreign(tmp_path, "PF")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "runs under emulation" in done.stdout
    assert "runs under emulation" in (tmp_path / "run/report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("flags", [None, "P"], ids=["no emulator", "emulator that containers cannot open"])
def test_image_that_cannot_be_emulated_is_refused(tmp_path, flags):
    done = run_foreign(tmp_path, flags)
    assert f"cannot run foreign:1: the image is for linux/{FOREIGN}" in done.stderr, done.stdout + done.stderr
    assert "qemu-user-static" in done.stderr

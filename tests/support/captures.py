"""Check the ``traffic.pcapng`` of a live run."""

from __future__ import annotations

import base64
import gzip
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from chaos.trace.packets.pcapng import read_capture
from chaos.trace.reader import CAPTURE_FILE


def tshark(file: Path, *options: str) -> list[str]:
    """Return the lines that tshark prints for a file."""
    if not shutil.which("tshark"):
        pytest.skip("needs tshark")
    ran = subprocess.run(["tshark", "-r", str(file), *options], capture_output=True, text=True, timeout=60)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.splitlines()


def assert_captured(directory: Path, members: int) -> None:
    """Assert that a run's capture has no gap, and that at least this many members sent and received packets."""
    capture = read_capture(directory / CAPTURE_FILE)
    assert (capture.info.gaps, capture.info.clock_error_us) == ((), 0)
    assert len({(sighting.member, sighting.is_sent) for sighting in capture.sightings}) >= 2 * members
    # The report, which the run wrote itself, must have those packets on the members' lanes.
    packed = (directory / "report.html").read_text().partition('id="data">')[2].partition("<")[0]
    timeline, _ = json.loads(gzip.decompress(base64.b64decode(packed)))
    assert len({link["source"] for link in timeline["system"]["traffic"]["links"]}) >= members

"""Text from a peer cannot forge log lines."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = r"""
import structlog
from cluster.telemetry.log import configure
configure()
structlog.get_logger().warning("refused\nforged", node="\x1b]0;x\x07")
"""


def test_control_characters_are_escaped() -> None:
    text = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True).stderr
    assert "forged" in text
    assert text.removesuffix("\n").isprintable()

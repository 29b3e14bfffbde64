"""Text from a peer cannot forge log lines."""

from __future__ import annotations

import io
import json
import subprocess
import sys

import pytest
import structlog

from cluster.telemetry.log import configure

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


@pytest.fixture
def _plain_logging():
    yield
    structlog.reset_defaults()
    structlog.contextvars.clear_contextvars()


@pytest.mark.usefixtures("_plain_logging")
def test_the_log_redacts_secrets_and_prints_no_local_variables():
    for form in ("json", "console"):
        stream = io.StringIO()
        configure(level="info", form=form, node="n1", stream=stream)
        log = structlog.get_logger("x")
        log.debug("hidden")
        log.info("shown", link_token="secret-1", authorization="secret-2", peer="n2")
        try:
            secret_local = "secret-3"
            raise ValueError(len(secret_local))
        except ValueError:
            log.exception("failed")
        text = stream.getvalue()
        assert "secret-" not in text.replace('secret_local = "secret-3"', "")
        assert "hidden" not in text
        assert "ValueError" in text
        assert "n1" in text
        if form == "json":
            first = json.loads(text.splitlines()[0])
            assert (first["event"], first["peer"], first["link_token"]) == ("shown", "n2", "***")

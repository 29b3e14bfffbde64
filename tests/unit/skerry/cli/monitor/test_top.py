"""What ``skerry top`` prints."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from scheduler.model.responses.usage import UsageResponse
from skerry.cli.monitor import top
from tests.support.api_calls import fake_response


@pytest.mark.parametrize("options", [[], ["--pressure"]])
@pytest.mark.parametrize("truncated", [False, True])
def test_notice_appears_if_the_limit_left_allocations_out(
    monkeypatch: pytest.MonkeyPatch, options: list[str], truncated: bool
) -> None:
    response = fake_response(UsageResponse, {"allocations": [], "unreachable": [], "truncated": truncated})
    monkeypatch.setattr(top, "call", lambda *_: response)
    arguments = ["allocations", *options, "--address", "http://127.0.0.1:1", "--token", "x"]
    result = CliRunner().invoke(top.top, arguments, catch_exceptions=False)
    assert result.exit_code == 0
    assert ("raise --limit" in result.output) == truncated

"""The values of `skerry job show --at` and `skerry run --if-version`."""

from __future__ import annotations

import time

import pytest

from skerry.cli.jobs.formatting import format_timestamp
from skerry.cli.jobs.job import _parse_timestamp
from skerry.cli.jobs.run import _expected_versions
from skerry.errors import UsageError

NOW_US = 1_800_000_000_000_001


@pytest.mark.parametrize(
    ("text", "ago_us"),
    [("now", 0), ("5m", 300 * 10**6), (str(NOW_US), 0), (format_timestamp(NOW_US), 0), ("2027-01-15T09:00+01:00", 1)],
)
def test_time_is_parsed_to_the_microsecond(text: str, ago_us: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time_ns", lambda: NOW_US * 1000)
    assert _parse_timestamp(text) == NOW_US - ago_us


@pytest.mark.parametrize("text", ["", "soon", "1800000000", "9" * 30, "²", "99999999d", "2027-13-01"])
def test_invalid_time_is_a_usage_error(text: str) -> None:
    with pytest.raises(UsageError):
        _parse_timestamp(text)


@pytest.mark.parametrize("text", ["web", "web=", "web=-1", "other=1"])
def test_version_condition_must_name_a_submitted_job(text: str) -> None:
    assert _expected_versions(("web=0",), ["default/web"]) == {"default/web": 0}
    with pytest.raises(UsageError):
        _expected_versions((text,), ["default/web"])

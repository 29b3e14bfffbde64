"""When the output of an image build is shown."""

from __future__ import annotations

import subprocess

import pytest

from skerry.dev.build import _run_build


def test_quiet_build_shows_its_output_only_if_it_fails(capfd: pytest.CaptureFixture[str]) -> None:
    _run_build(["sh", "-c", "echo step 1; echo step 2 >&2"], is_quiet=True)
    assert capfd.readouterr() == ("", "")
    with pytest.raises(subprocess.CalledProcessError):
        _run_build(["sh", "-c", "echo step 1; echo no compiler >&2; false"], is_quiet=True)
    assert capfd.readouterr() == ("", "step 1\nno compiler\n")

"""A run keeps its verdict if its report is too large for the machine."""

from __future__ import annotations

import errno
from unittest.mock import Mock

import pytest

from chaos.scenario.results import read_result
from skerry.experiments import runs


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), MemoryError()])
@pytest.mark.slow_except("error0")
def test_result_is_written_without_a_report(tmp_path, monkeypatch, error):
    monkeypatch.setattr(runs, "write_report", Mock(side_effect=error))
    scenario, said = tmp_path / "quiet.toml", []
    scenario.write_text('name = "quiet"\nduration = "1s"\n')
    runs.Runner("sim", None, said.append).run(runs.prepare(str(scenario), runs.Overrides(), "sim"), 1, tmp_path)
    assert read_result(tmp_path).report == ""
    assert "no report was written" in said[-1]


def test_result_is_written_before_a_capture_is_read(tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "write_report", Mock(side_effect=SystemExit))
    scenario = tmp_path / "quiet.toml"
    scenario.write_text('name = "quiet"\nduration = "1s"\n')
    (tmp_path / "traffic.pcapng").touch()
    with pytest.raises(SystemExit):
        runs.Runner("sim", None, print).run(runs.prepare(str(scenario), runs.Overrides(), "sim"), 1, tmp_path)
    assert read_result(tmp_path).verdict == "pass"

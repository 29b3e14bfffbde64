"""The command line of the benchmarks."""

import pytest

from benchmarks.__main__ import main


@pytest.mark.parametrize("name", ["scale", "owners", "peers"])
def test_missing_document_is_rejected_before_measuring(name, tmp_path, capsys):
    assert main([name, "--docs", str(tmp_path / "nothing.md")]) == 2
    assert "does not exist" in capsys.readouterr().err

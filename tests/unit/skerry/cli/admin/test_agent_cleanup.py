"""``skerry agent --cleanup``."""

from contextlib import closing

from agents.node.data_dir import LockedDirectory
from skerry.cli.main import run


def test_cleanup_is_refused_while_the_agent_runs(tmp_path, capsys):
    with closing(LockedDirectory.open(tmp_path)):
        assert run(["agent", "--cleanup", "--dir", str(tmp_path)]) == 1
    assert "stop that agent first" in capsys.readouterr().err
    assert run(["agent", "--cleanup", "--dir", str(tmp_path)]) == 0

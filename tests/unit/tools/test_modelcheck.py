"""The model checker's command line."""

import json

from click.testing import CliRunner

from tests.support.raft.mutations import acknowledgement_before_the_write
from tools.modelcheck.__main__ import main


def modelcheck(*arguments):
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


def test_every_state_of_a_small_scope_is_visited():
    as_json = modelcheck("replication", "--states", "2000", "-o", "json")
    report = json.loads(as_json.stdout)
    assert (as_json.exit_code, report["violated"], report["scopes"][0]["scope"]) == (0, [], "replication")
    assert report["states"] >= 2_000
    as_table = modelcheck("replication", "--states", "2000")
    assert as_table.exit_code == 0
    assert "replication" in as_table.stdout
    assert modelcheck("nonsense").exit_code == 2


def test_violation_is_reported_with_its_counterexample(monkeypatch):
    acknowledgement_before_the_write(monkeypatch)
    result = modelcheck("candidacy")
    assert result.exit_code == 1
    assert "vote-persistence: its vote in term 2 is sent before it is on disk\n  timeout n1\n" in result.stdout

"""The command that measures mutations."""

from contextlib import contextmanager

import pytest
from click.testing import CliRunner

from chaos.simulation.fuzz.report import Failure
from tests.support.seed_results import seed_result
from tools import mutation_score


@pytest.mark.parametrize(
    ("failing", "code", "row"), [({}, 1, "not always caught"), ({1, 1_001}, 0, "| `capacity` | 2 | 2 |")]
)
def test_mutation_score_is_written_to_a_document(tmp_path, monkeypatch, failing, code, row):
    document = tmp_path / "breaks.md"
    document.write_text("before\n<!-- begin sim breaks -->\nold\n<!-- end sim breaks -->\nafter\n")
    monkeypatch.setattr(mutation_score, "SEEDS_MAX", 3)

    @contextmanager
    def runner(breaks=(), *, out=None):
        failed = (Failure("capacity", "too much"),)
        yield lambda plan, digest: seed_result(plan, failed if breaks and plan.seed in failing else ())

    monkeypatch.setattr(mutation_score, "runner", runner)
    arguments = ["plan-not-rechecked", "--docs", str(document), "--starts", "2"]
    assert CliRunner().invoke(mutation_score.main, arguments, catch_exceptions=False).exit_code == code
    lines = document.read_text().splitlines()
    assert (lines[0], lines[-1], len(lines)) == ("before", "after", 7)
    assert lines[4].startswith("| `plan-not-rechecked` |")
    assert row in lines[4]


def test_only_mutations_with_a_figure_are_measured_by_default():
    rows = [
        "| `apply-twice` | | | 1 | 1 |",
        "| `rollback-to-previous` | | | not measured | 0 |",
        "| `gone` | | | 1 | 1 |",
    ]
    assert mutation_score.measured("\n".join(rows)) == ["apply-twice"]

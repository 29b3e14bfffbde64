"""Rerunning the tables of the documentation."""

import importlib.util
import re
import shlex

import pytest

from benchmarks import tables
from benchmarks.__main__ import bench, main
from benchmarks.datasets.sources import DATA_SETS
from benchmarks.tables import ROOT, TABLES, Table

PROGRAMS = {
    "good": "print('| new |')",
    "crashes": "print('| half |'); raise SystemExit(1)",
    "bad": "print('| worse |'); raise SystemExit(1)",
    "silent": "",
    "hangs": "import time; time.sleep(60)",
}


@pytest.fixture
def page(tmp_path, monkeypatch):
    """A checkout whose page has a block for each of `PROGRAMS`, and for one that cannot run."""
    for name, text in PROGRAMS.items():
        (tmp_path / f"{name}.py").write_text(text)
    entries = (
        Table("crashes", "crashes", 1),
        Table("silent", "silent", 1),
        Table("hangs", "hangs", 0.0005),
        Table("lacking", "good", 1, data=("nyc_taxi",), programs=("no-such-program",)),
        Table("bad", "bad", 1, has_goal=True),
        Table("good", "good", 1),
    )
    monkeypatch.setattr(tables, "ROOT", tmp_path)
    monkeypatch.setattr(tables, "TABLES", entries)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    page = tmp_path / "docs" / entries[0].page
    page.parent.mkdir()
    page.write_text("".join(f"<!-- begin bench {t.name} -->\nold\n<!-- end bench {t.name} -->\n" for t in entries))
    return page


def test_failed_and_skipped_tables_keep_their_figures_and_are_reported_while_the_others_run(page, tmp_path, capsys):
    assert main(["tables", "--traces", str(tmp_path)]) == 1
    summary, crashes, silent, hangs, lacking, bad = capsys.readouterr().out.splitlines()
    assert summary == "1 of 6 tables succeeded"
    assert crashes.startswith("crashes failed: exit code 1")
    assert silent == "silent failed: it printed nothing"
    assert hangs.startswith("hangs failed: it was stopped")
    assert lacking.startswith("lacking skipped: it needs the program no-such-program, the data set nyc_taxi")
    assert bad.startswith("bad missed its goal")
    assert "| worse |" in page.read_text()
    assert page.read_text().count("\nold\n") == 4
    assert "<!-- begin bench good -->\n| new |\n\n*Skerry " in page.read_text()


def test_selection_succeeds_alone_and_listing_runs_nothing(page):
    assert main(["tables", "--list"]) == 0
    assert main(["tables", "good", "misspelt"]) == 2
    assert "new" not in page.read_text()
    assert main(["tables", "good"]) == 0


def test_tables_are_selected_by_first_word_or_kind():
    assert [table.name for table in tables.select(("network",))] == ["network-throughput", "network-change"]
    assert tables.select(("replays",)) + tables.select(("timed",)) == list(TABLES)


def test_every_block_has_a_table_and_every_table_a_block():
    blocks = {
        (str(page.relative_to(ROOT / "docs")), name)
        for page in (ROOT / "docs").rglob("*.md")
        for name in re.findall(r"<!-- begin bench (.*) -->", page.read_text())
        if name.split()[0] not in ("scale", "peers", "owners")  # the cluster benchmarks write their own
    }
    assert blocks == {(table.page, table.name) for table in TABLES}


@pytest.mark.parametrize("table", TABLES, ids=lambda table: table.name)
def test_command_exists_and_accepts_its_arguments(table):
    module, *arguments = shlex.split(table.command)
    assert importlib.util.find_spec(module)
    assert set(table.data) <= {data_set.name for data_set in DATA_SETS}
    if module == "benchmarks":
        name, *options = arguments
        bench.commands[name].make_context(name, [*options, *(["--traces", "anywhere"] if table.data else [])])

"""The JUnit file of a run."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from chaos.checkers import Finding
from chaos.report.pages.junit import write_run_junit
from chaos.scenario.results import RunResult
from chaos.verdict.claims import Claim, Status
from skerry.cli.main import run


@pytest.mark.parametrize(("status", "failures", "errors"), [("held", 0, 0), ("violated", 2, 0), ("undecided", 0, 2)])
def test_only_a_passing_run_has_no_failure_or_error(tmp_path: Path, status: Status, failures: int, errors: int) -> None:
    findings = (Finding("held", True, 3), Finding("unchecked", None, 0))
    claims = (
        Claim("model", "safety", status, "why", ("process 0 | add 7 | ok",)),
        Claim("no-crash", "safety", "violated", "db.0 exited", waived=True),
    )
    write_run_junit(RunResult("s", "", (), findings, {}, {}, "").with_claims(claims), tmp_path / "junit.xml")
    (suite,) = ElementTree.parse(tmp_path / "junit.xml").getroot()
    counts = [int(suite.attrib[name]) for name in ("tests", "failures", "errors", "skipped")]
    assert counts == [5, failures, errors, 2]
    assert [case.get("name") for case in suite] == ["verdict", "model", "no-crash", "skerry/held", "skerry/unchecked"]
    assert "process 0 | add 7 | ok" in "".join(suite.itertext())


def test_chaos_run_writes_junit(tmp_path: Path) -> None:
    (tmp_path / "short.toml").write_text('name = "short"\nduration = "1s"\n')
    code = run(["chaos", "run", str(tmp_path / "short.toml"), "--backend", "sim", "--out", str(tmp_path / "out")])
    (suite,) = ElementTree.parse(tmp_path / "out/junit.xml").getroot()
    assert (code, suite.get("failures"), suite.get("errors")) == (0, "0", "0")

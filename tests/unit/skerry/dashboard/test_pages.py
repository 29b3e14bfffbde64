"""The logic of the dashboard's pages. The tests are in ``pages.test.js``."""

from __future__ import annotations

from pathlib import Path

from tests.support.javascript import run_javascript_tests


def test_page_logic(tmp_path: Path) -> None:
    run_javascript_tests(Path(__file__).parent, tmp_path)

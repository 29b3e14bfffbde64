"""Reports and captures with payloads are private, and so are their copies."""

from types import SimpleNamespace

import pytest

from chaos.scenario.results import REPORT_FILE, publish_results
from skerry.experiments.search import SearchDirectory


@pytest.mark.parametrize(("options", "mode"), [({}, 0o600), ({"is_private_volume": True}, 0o644)])
def test_copy_for_the_dashboard_is_opened_only_inside_a_private_volume(tmp_path, options, mode):
    (tmp_path / REPORT_FILE).touch(0o600)
    publish_results([tmp_path / REPORT_FILE], tmp_path / "runs", "demo", **options)
    (copy,) = tmp_path.glob(f"runs/*/{REPORT_FILE}")
    assert copy.stat().st_mode & 0o777 == mode


def test_report_of_a_search_is_as_private_as_that_of_its_run(tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / REPORT_FILE).touch(0o600)
    search = SimpleNamespace(_directory=tmp_path, _run_directory=lambda number: tmp_path / "run")
    SearchDirectory._publish_report(search, 1)
    assert (tmp_path / REPORT_FILE).stat().st_mode & 0o777 == 0o600

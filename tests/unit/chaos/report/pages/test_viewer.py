"""The logic of the viewer's modules, on the data of real pages. The tests are in ``viewer.test.js``."""

from __future__ import annotations

from pathlib import Path

from chaos.report.pages.page import render
from testbed.traces.system_runs import lossy_run, packet
from testbed.traces.view_runs import partitioned_run
from tests.support.javascript import run_javascript_tests


def test_viewer_logic(tmp_path: Path) -> None:
    replicas = partitioned_run()
    replicas.at(3200, "n2", "send", m="x", to="n1", type="append")
    replicas.at(3201, "n1", "recv", m="x", fr="n2", type="append")
    packets = [
        packet(1000, text="SADD..$2..25"),
        packet(2000, flight_us=4_000_000, fate="delayed", text="SADD..$2..26"),
        packet(2600, flight_us=None, fate="dropped"),
    ]
    pages = {"replicas": render(replicas.trace(), title="run"), "system": render(*lossy_run(packets), title="run")}
    for name, page in pages.items():
        (tmp_path / name).write_text(page.split('id="data">')[1].split("<")[0])
    run_javascript_tests(Path(__file__).parent, tmp_path)

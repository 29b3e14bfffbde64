"""How the summary of a trace counts writes."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.report.story.workloads import write_outcomes
from tests.support.traces.builder import started_cluster


@pytest.mark.parametrize(
    ("results", "counts"),
    [
        (("fail", "fail"), "0 acknowledged, 1 rejected (no code 1), 0 with an unknown outcome"),
        (("fail", "info"), "0 acknowledged, 0 rejected, 1 with an unknown outcome"),
        (("info", "fail"), "0 acknowledged, 0 rejected, 1 with an unknown outcome"),
        (("fail", "info", "ok"), "1 acknowledged, 0 rejected, 0 with an unknown outcome"),
        (("ok", "info"), "1 acknowledged, 0 rejected, 0 with an unknown outcome"),
    ],
)
def test_retried_write_is_rejected_only_if_every_try_was(tmp_path: Path, results: tuple[str, ...], counts: str) -> None:
    builder = started_cluster()
    for result in results:
        for phase in ("invoke", result):
            builder.emit("client", "op", id="r1", ph=phase, client="c", op="submit", key="default/web", value={})
    (timed,) = write_outcomes(builder.trace(tmp_path))
    assert f"1 write was sent: {counts}" in timed.sentence.text

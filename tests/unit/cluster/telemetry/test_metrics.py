"""The registry of Prometheus metrics."""

from __future__ import annotations

from cluster.telemetry.metrics import Metrics


def test_metrics_read_live_state_when_scraped():
    metrics = Metrics()
    state = {"n1": 1.0}
    metrics.read("term", "Current term.", lambda: [((node,), value) for node, value in state.items()], labels=["node"])
    metrics.read("sent_bytes", "Bytes.", lambda: [((), 5.0)], counts=True)
    metrics.histogram("commit_seconds", "Commit latency.").observe(0.002)
    state["n1"] = 9.0
    text = metrics.render().decode()
    assert 'skerry_term{node="n1"} 9.0' in text
    assert "skerry_sent_bytes_total 5.0" in text
    assert 'skerry_commit_seconds_bucket{le="0.0025"} 1.0' in text


def test_two_registries_do_not_share_names():
    first, second = Metrics(), Metrics()
    first.histogram("same", "x").observe(1.0)
    second.histogram("same", "x")
    assert "same_count 0.0" in second.render().decode()

"""The replica configuration and log level of simulated clusters."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import Any

import structlog

from cluster.config.settings import (
    ClusterSection,
    Config,
    LeaseSection,
    RaftSection,
    ReplicaSection,
    SecuritySection,
    TraceSection,
)

REPLICAS = ("n1", "n2", "n3")
LEASE_MS, DELTA_MS = 3_000, 500


def config_of(name: str) -> Config:
    return Config(
        cluster=ClusterSection(name="sim"),
        replica=ReplicaSection(
            id=name,
            data_dir="data",
            listen_links=f"{name}:7100",
            listen_api=f"{name}:7200",
            peers={peer: f"{peer}:7100" for peer in REPLICAS},
        ),
        raft=RaftSection(segment_bytes=1 << 20),  # a simulated disk keeps every preallocated segment in memory
        lease=LeaseSection(duration_ms=LEASE_MS, drift_ppm=1_000, fence_margin_ms=DELTA_MS),
        security=SecuritySection(link_token="t", api_token="t"),
        trace=TraceSection(dir="t"),
    )


@contextmanager
def quiet() -> Any:
    """Disable logging, because a simulated cluster produces hours of logs in seconds."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        yield
    finally:
        structlog.configure(**before)

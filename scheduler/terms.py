from __future__ import annotations

from cluster.settings import Config
from raft.core import CoreConfig
from scheduler.leases import MS_NS, LeaseTiming


def core_config(config: Config, store_id: str, *, bootstrap: bool = True) -> CoreConfig:
    """Build the Raft configuration. `bootstrap` says whether this store may help to bootstrap a new cluster."""
    raft = config.raft
    return CoreConfig(
        id=config.replica.id,
        store_id=store_id,
        may_bootstrap=bootstrap,
        peers=tuple(sorted(config.replica.peers)),
        election_timeout_ns=raft.election_timeout_ms * 1_000_000,
        election_timeout_ns_max=raft.election_timeout_max_ms * 1_000_000,
        max_inflight_messages=raft.max_inflight_messages,
        max_inflight_bytes=raft.max_inflight_bytes,
        max_message_bytes=raft.max_message_bytes,
        uncommitted_bytes_max=raft.uncommitted_bytes_max,
        log_entries_max=raft.log_entries_max,
        log_bytes_max=raft.log_bytes_max,
        snapshot_log_bytes=raft.snapshot_log_bytes,
        snapshot_entries=raft.snapshot_entries,
        snapshot_chunk_bytes=raft.snapshot_chunk_bytes,
        snapshot_bytes_per_s=raft.snapshot_bytes_per_s,
        snapshot_catchup_entries=raft.snapshot_catchup_entries,
        digest_every=raft.digest_every,
        lease_ns=raft.read_lease_ms * 1_000_000,
        lease_drift_ppm=config.lease.drift_ppm,
    )


def lease_timing(config: Config) -> LeaseTiming:
    """Build the lease timing from the configuration."""
    lease = config.lease
    allowance_ms = lease.reconnect_allowance_ms or lease.duration_ms * 3 // 2
    return LeaseTiming(
        lease_ns=lease.duration_ms * MS_NS,
        reconnect_ns=allowance_ms * MS_NS,
        drift_ppm=lease.drift_ppm,
        fence_margin_ns=lease.fence_margin_ms * MS_NS,
    )

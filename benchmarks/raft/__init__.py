"""Raft throughput, latency and failover."""

"""Crash-safe storage of the Raft log, hard state and snapshots in a data directory."""

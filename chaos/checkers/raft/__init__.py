"""Checkers for Raft: elections, the log, membership, reads and disks."""

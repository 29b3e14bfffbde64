"""The scheduler's use of Raft: proposals, apply, membership, health, upgrades and restore."""

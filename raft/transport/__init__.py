"""Replica-to-replica transport for Raft messages and RPCs, over one WebSocket per direction."""

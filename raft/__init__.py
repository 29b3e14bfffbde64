"""Raft consensus: leader election, log replication and durable storage. Imports no other Skerry package.

A bare "§" cites the extended Raft paper; "dissertation §" cites Ongaro's dissertation.
"""

"""Raft consensus: leader election, log replication, durable storage and the transport between replicas.

A bare "§" cites the extended Raft paper; "dissertation §" cites Ongaro's dissertation.
"""

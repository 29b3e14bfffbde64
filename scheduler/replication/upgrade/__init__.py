"""Take over the log of an earlier version, whose commands had other effects.

The log holds requests, not outcomes, so only the code that wrote an entry replays it exactly. If each replica replayed
its own tail from its own snapshot under new rules, the replicas would diverge. So one replay counts for all:

1. A replica whose state or next entry has older rules stops applying. It still votes and stores entries. Reads wait,
   writes are refused with ``upgrading``, and no snapshot is taken, so its old files stay as they are.
2. The elected leader replays the committed tail on a private copy of its snapshot (`replay`, `placements`).
3. It commits the result to the log, as a series of `UpgradeState` commands (`proposer`).
4. Every replica, the leader included, installs the first series that is complete (`parts`), and applies what follows.

The result goes through the log, and not through Raft's snapshot transfer, because the replicas must agree on it. A
leader that died after sending its snapshot to one follower would be succeeded by one with another result. A crash
at any step only leaves an incomplete series, and the next leader starts again.
"""

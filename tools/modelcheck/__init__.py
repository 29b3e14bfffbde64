"""An explicit-state model checker for a cluster of three production Raft cores.

It explores, breadth first, every ordering of messages, timeouts, disk writes, crashes and proposals within a scope's
bounds, and checks Raft's safety properties in every state. Run it with ``python -m tools.modelcheck``.
"""

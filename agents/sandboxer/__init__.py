"""The sandboxer: a small supervisor process that isolates and parents all workloads of a node.

It outlives the agent, and imports only the standard library and msgspec.
"""

"""The node side of Skerry: the agent, which talks to the replicas, and the sandboxer, which runs workloads."""

from agents.sandboxer.linux.compat import add_missing_calls

add_missing_calls()

"""The node side of Skerry: the agent, which talks to the replicas, and the sandboxer, which runs workloads."""

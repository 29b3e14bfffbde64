"""The volumes of workloads, and the node's disk space."""

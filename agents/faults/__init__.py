"""Faults that an agent injects into its own workloads, on behalf of the chaos harness."""

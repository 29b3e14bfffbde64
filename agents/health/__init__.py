"""The workloads' probes and lifecycle hooks, and the checks of the node itself."""

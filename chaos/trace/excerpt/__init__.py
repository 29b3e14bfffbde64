"""Cut one run's excerpt from the trace of a shared cluster, with a compacted past and other namespaces hidden."""

"""Compare the capacity of clusters with different numbers of replicas, each with the same CPU quota."""

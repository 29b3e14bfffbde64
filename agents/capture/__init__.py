"""Record the packets of one namespace's workloads for the chaos harness."""

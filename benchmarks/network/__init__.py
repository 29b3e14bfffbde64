"""Benchmarks of the workload network. They run as root, in network namespaces with no route out."""

"""The fuzzer behind ``skerry sim``: generates clusters, workloads and faults from seeds, and runs and checks them."""

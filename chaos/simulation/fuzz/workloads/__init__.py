"""The fuzzer's workloads: job and node calls, lock clients, operator actions and event watchers."""

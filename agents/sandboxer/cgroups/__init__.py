"""Cgroup backends (v1, hybrid, v2) for resource limits, usage accounting and killing workloads."""

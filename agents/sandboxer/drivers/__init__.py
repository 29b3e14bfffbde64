"""Drivers: the ways of running a workload. `base` defines what they have in common."""

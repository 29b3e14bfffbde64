"""Deterministic simulator: runs production code in virtual time on simulated machines, reproducibly from a seed."""

"""Planner throughput on a large cluster."""

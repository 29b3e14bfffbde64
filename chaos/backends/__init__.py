"""Backends that apply a scenario's faults to a cluster."""

"""Chaos scenarios: a fault schedule, a client load and the expectations that must hold."""

"""Logging, Prometheus metrics and the event trace."""

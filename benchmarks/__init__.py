"""Benchmarks of production code. Run `python -m benchmarks --help` from a checkout; this package is not installed."""

"""Rigs that the tests share with the benchmarks and tools. This package is not installed.

It imports none of those, and does not need pytest. A helper that only tests use belongs in ``tests/support``.
"""

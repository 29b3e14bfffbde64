"""Rebalancing: move running allocations to defragment, balance or consolidate a pool."""

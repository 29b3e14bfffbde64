"""Checkers for the scheduler's decisions: placement, policies, limits, shards and volumes."""

"""Derive the service catalog from the replicated state, and decide which node gets what."""

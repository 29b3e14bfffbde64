"""The tables of the replicated state."""

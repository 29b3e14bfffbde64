"""Commands that run experiments and read traces."""

"""Start and drive clusters of real processes."""

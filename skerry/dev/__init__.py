"""`skerry dev`: a local cluster of real processes."""

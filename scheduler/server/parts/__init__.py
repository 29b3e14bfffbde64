"""The parts of a `Replica`. Each one creates a group of components from the parts that were built before it."""

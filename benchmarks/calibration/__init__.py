"""Measure whether experiment verdicts are right, on a store with known bugs and known correct variants."""

"""Decide the result of a run from what it has observed, during the run, at its end, or later from its directory."""

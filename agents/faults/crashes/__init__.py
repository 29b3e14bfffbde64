"""Report the crashes of the processes that the members of an experiment start."""

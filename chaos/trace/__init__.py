"""Read the trace of a run and derive facts from it: faults, attempts, Raft state and coverage."""

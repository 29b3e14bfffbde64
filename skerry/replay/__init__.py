"""Replay a recorded workload through the production state machine and planner, in virtual time."""

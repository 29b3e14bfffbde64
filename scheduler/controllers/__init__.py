"""Control loops: the scheduling worker and the leader-only controllers."""

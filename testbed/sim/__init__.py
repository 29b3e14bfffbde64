"""Run production replicas in the simulator."""

"""Deadlines for batch jobs: admit a job only if it can finish in time, and book capacity for it."""

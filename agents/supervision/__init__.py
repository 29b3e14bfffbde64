"""Keep the assigned workloads running: decide what to start, stop and restart, and carry it out."""

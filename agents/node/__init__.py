"""The machine that an agent runs on: its identity, capacity, hardware and resource usage."""

"""The machine that an agent runs on: its identity, capacity, address, health and resource usage."""

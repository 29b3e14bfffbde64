"""The simulator's virtual-time event loop, clocks and process incarnations."""

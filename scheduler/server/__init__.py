"""The replica process: entry point, wiring and metrics."""

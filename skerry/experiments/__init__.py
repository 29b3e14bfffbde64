"""Run scenarios on any backend, store their results, and sweep over a parameter."""

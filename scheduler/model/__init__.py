"""Shared data types: jobs, resources, log commands, lifecycle rules and the agent protocol."""

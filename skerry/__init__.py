"""Skerry's user-facing package: the command line, the Python client and the local development cluster."""

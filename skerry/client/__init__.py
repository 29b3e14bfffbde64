"""The Python client for the Skerry API."""

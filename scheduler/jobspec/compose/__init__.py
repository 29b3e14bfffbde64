"""Translate Compose files to jobs, services, secrets and config maps."""

"""Probes and the `preStop` hook."""

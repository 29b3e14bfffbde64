"""Translate Kubernetes manifests. `convert` is the entry point."""

"""Build synthetic traces, and validate recorded ones."""

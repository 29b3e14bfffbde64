"""Render a trace as a self-contained HTML page (`skerry trace view`)."""

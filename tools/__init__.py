"""The maintainers' tools. They are not installed, and run from a checkout."""

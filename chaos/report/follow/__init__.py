"""Follow one write, allocation or node through a trace. `lives` is the entry point."""

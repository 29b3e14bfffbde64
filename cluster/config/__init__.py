"""Configuration: the settings schema, the loader, and quantity parsing."""

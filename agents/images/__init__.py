"""Pull, cache and unpack container images."""

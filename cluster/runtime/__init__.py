"""The machine as a process sees it: clock, RNG, version, and the `Host` that bundles them."""

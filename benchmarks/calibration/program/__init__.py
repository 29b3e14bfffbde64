"""The files that run in the allocations, as the package ``scripts``. They use only the standard library."""

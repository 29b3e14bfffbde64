"""The measured CPU and memory usage of allocations, and its forecast. Start with `feed`."""

"""Turn pending allocations into plans: queueing, fair sharing, gangs, preemption and repacking."""

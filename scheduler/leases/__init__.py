"""Node leases, client sessions and distributed locks."""

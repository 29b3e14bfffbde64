"""Start and supervise the processes of a local cluster (`skerry dev`) or of the Compose cluster."""

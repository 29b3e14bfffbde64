"""A fault-injecting TCP proxy with Toxiproxy's HTTP API. Each directed link between nodes gets its own proxy."""

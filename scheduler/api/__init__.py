"""The HTTP API of a replica, with one module per resource. `routes` lists every endpoint."""

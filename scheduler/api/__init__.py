"""The HTTP API of a replica. `routes` lists every endpoint, and `endpoints` has the handlers."""

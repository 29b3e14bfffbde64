"""The connection to the replicas: the session, its lease, status reports and provisional assignments."""

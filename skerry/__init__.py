"""What users run: the command line, the dashboard, development clusters, the gateway and the Python client."""

"""The HTTP gateway: a reverse proxy for the routes in the service catalog."""

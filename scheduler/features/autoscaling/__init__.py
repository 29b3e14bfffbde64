"""Autoscaling: adjust a service's replicas to its measured or forecast load."""

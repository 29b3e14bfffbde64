"""Autoscaling decisions: how many instances a service needs now, and what load to expect."""

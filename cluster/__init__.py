"""Infrastructure shared by all Skerry processes: configuration, networking, HTTP, sharding and telemetry.

This is the lowest package. It knows neither Raft nor scheduling, except that it declares their settings and events.
"""

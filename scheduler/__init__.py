"""The scheduler server: data model, replicated state, placement, agent sessions and HTTP API."""

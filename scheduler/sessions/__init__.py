"""The replica's side of agent sessions: admission, desired state, heartbeats and logs."""

"""The handlers of committed commands, grouped by subject."""

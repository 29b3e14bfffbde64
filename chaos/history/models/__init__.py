"""The models that a history is checked against, one in each module."""

"""Collect what the members of an experiment report through the Antithesis SDKs."""

"""Collect the assertions that a system makes with the Antithesis SDKs."""

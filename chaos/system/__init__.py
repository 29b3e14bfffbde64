"""Experiments on other software: deploy it, run clients beside it, and judge their history."""

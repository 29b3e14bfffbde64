"""Explanations of scheduling decisions, and dry runs of submissions."""

"""The data types of the optional features that appear in job files, log commands or messages."""

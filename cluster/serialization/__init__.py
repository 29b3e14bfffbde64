"""Helpers for encoding and decoding msgspec structs."""

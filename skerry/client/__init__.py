"""The Python client for the Skerry API."""

from skerry.client.client import Client, new_request_id

__all__ = ["Client", "new_request_id"]

"""The Python client for the Skerry API."""

from skerry.client.client import Client, new_request_id
from skerry.client.sync import SyncClient

__all__ = ["Client", "SyncClient", "new_request_id"]

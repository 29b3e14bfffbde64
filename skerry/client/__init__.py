"""The Python client for the Skerry API."""

from skerry.client.client import Client
from skerry.client.sync import SyncClient
from skerry.client.transport import new_request_id

__all__ = ["Client", "SyncClient", "new_request_id"]

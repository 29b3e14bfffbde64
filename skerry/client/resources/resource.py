"""The base class of resources, and the paths that several of them use."""

from __future__ import annotations

from urllib.parse import quote

from skerry.client.transport import Transport


class Resource:
    """A group of API methods. It builds requests, and leaves retries and failover to the transport."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport


def split_job(job: str) -> tuple[str, str]:
    """Split ``name`` or ``namespace/name`` into a URL-quoted (namespace, name)."""
    namespace, _, name = job.rpartition("/")
    return quote(namespace or "default", safe=""), quote(name, safe="")


def job_path(job: str) -> str:
    """Return the path of the job ``name`` or ``namespace/name``."""
    namespace, name = split_job(job)
    return f"/v1/jobs/{namespace}/{name}"


def object_path(collection: str, namespace: str, name: str) -> str:
    """Return the path of an object in a namespace."""
    return f"/v1/{collection}/{quote(namespace, safe='')}/{quote(name, safe='')}"

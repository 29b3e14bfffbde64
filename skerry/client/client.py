"""`Client`, the async Python client for the HTTP API: one attribute per resource, on top of one `Transport`."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Self

from scheduler.model.timeouts import REQUEST_S
from skerry.client.connection import Connection
from skerry.client.discovery import discover, split_addresses
from skerry.client.resources.allocations import Allocations
from skerry.client.resources.applications import Applications
from skerry.client.resources.cluster import Cluster
from skerry.client.resources.events import Events
from skerry.client.resources.gateways import Gateways
from skerry.client.resources.jobs import Jobs
from skerry.client.resources.join_tokens import JoinTokens
from skerry.client.resources.locks import Locks
from skerry.client.resources.members import Members
from skerry.client.resources.namespaces import Namespaces
from skerry.client.resources.network_policies import NetworkPolicies
from skerry.client.resources.nodes import Nodes
from skerry.client.resources.pools import Pools
from skerry.client.resources.routes import Routes
from skerry.client.resources.scheduler import Scheduler
from skerry.client.resources.secrets import ConfigMaps, Secrets
from skerry.client.resources.services import Services
from skerry.client.resources.sites import Sites
from skerry.client.resources.tokens import Tokens
from skerry.client.resources.volumes import Volumes
from skerry.client.transport import Transport
from skerry.errors import ApiError


class Client:
    """An async client for a Skerry cluster.

    Its methods are grouped by resource, such as ``client.jobs.submit`` and ``client.nodes.drain``.

    Without `addresses` or `token`, it finds the cluster as the command line does; see `skerry.client.discovery`.

    Methods that list follow the API's pages and return every item. Those with a `limit` stop after that many, and the
    result then has a ``next_token`` if there may be more. A list of several pages is not a snapshot of one moment.

    For a job with ``consistency: available``, a replica without a quorum may answer with ``provisional: true``. The
    client accepts that only if no other address has a quorum, and then stays with that replica until it has merged.

    Args:
        addresses: Base URLs of replica APIs, such as ``https://10.0.0.1:7200``, as a sequence or a comma-separated
            string.
        token: The API token.
        ca_file: The cluster's ``ca.pem``; defaults to SKERRY_CA_FILE.
        directory: The directory of a `skerry dev` cluster; defaults to SKERRY_DIR, and then to ``./skerry-dev``.
        allow_clear_text: Allow sending the token without TLS to addresses other than loopback.
        timeout_s: The timeout of one call, including retries but excluding time queued behind
            `CONCURRENT_CALLS_MAX` others. A write that replicas reject slowly may take longer, to keep its outcome
            known.
        on_retry: Called with each error response after which the call continues, for example to show progress.

    Example:
        >>> async with Client(["https://10.0.0.1:7200"], token="…", ca_file="ca.pem") as client:
        ...     await client.jobs.submit({"name": "hello", "kind": "batch", "command": ["/bin/echo", "hi"]})
    """

    def __init__(
        self,
        addresses: Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        directory: str | os.PathLike[str] | None = None,
        allow_clear_text: bool = False,
        timeout_s: float = REQUEST_S,
        on_retry: Callable[[ApiError], None] | None = None,
    ) -> None:
        if addresses is None or token is None:
            discovered = discover(addresses, token, ca_file, directory)
            addresses, token, ca_file = discovered.addresses, discovered.token, discovered.ca_file
        connection = Connection(ca_file, allow_clear_text=allow_clear_text)
        self._transport = Transport(split_addresses(addresses), token, connection, timeout_s, on_retry)
        self.jobs = Jobs(self._transport)
        self.allocations = Allocations(self._transport)
        self.applications = Applications(self._transport)
        self.nodes = Nodes(self._transport)
        self.cluster = Cluster(self._transport)
        self.events = Events(self._transport)
        self.members = Members(self._transport)
        self.tokens = Tokens(self._transport)
        self.join_tokens = JoinTokens(self._transport)
        self.namespaces = Namespaces(self._transport)
        self.pools = Pools(self._transport)
        self.scheduler = Scheduler(self._transport)
        self.sites = Sites(self._transport)
        self.volumes = Volumes(self._transport)
        self.services = Services(self._transport)
        self.routes = Routes(self._transport)
        self.gateways = Gateways(self._transport)
        self.network_policies = NetworkPolicies(self._transport)
        self.secrets = Secrets(self._transport)
        self.config_maps = ConfigMaps(self._transport)
        self.locks = Locks(self._transport)

    async def __aenter__(self) -> Self:
        self._transport.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._transport.close()

"""The node's DNS server. It is a process of its own, so that names resolve while the agent is down.

The agent starts it (`resolver_launcher`). Before each answer, it reads what the agent has added to its files. The first
answer for a name waits until the agent has subscribed to it (`lookups`). dnsmasq was rejected, because it needs a
restart for new SRV records, and cannot resolve a short name in the namespace of the workload that asks.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
import time
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

import dns.message
import dns.rcode
import msgspec

from agents.network.dns.answers import Zone, unknown_response
from agents.network.dns.lookups import LookupReporter
from agents.network.dns.resolver_launcher import ResolverOptions
from agents.network.dns.server import DnsServer
from agents.network.files import CatalogReader, read_workloads
from agents.network.policy import LocalWorkload
from agents.sandboxer.linux.firewall import FAILING_DNS
from cluster.runtime.compat import patch_asyncio_timeout

CHECK_INTERVAL_S: Final = 1.0


class Resolver:
    """Answers queries from the agent's files."""

    def __init__(self, options: ResolverOptions) -> None:
        self._workloads_file = Path(options.workloads_file)
        self._failing_file = self._workloads_file.with_suffix(f".{FAILING_DNS}")
        self._reader = CatalogReader(Path(options.catalog_file))
        self._zone = Zone(options.gateway)
        self._workload_at: dict[str, LocalWorkload] = {}
        self._workloads_version = (0, 0)
        self.lookups = LookupReporter(options.lookups_socket)
        self._reports_lookups = bool(options.lookups_socket)

    def refresh(self) -> None:
        """Read the changes to the files."""
        if self._reader.refresh():
            self._zone.update(self._reader.catalogs.take_update())
            self.lookups.is_partial = self._reader.catalogs.committed.is_partial
        with contextlib.suppress(OSError):
            status = self._workloads_file.stat()
            if (status.st_ino, status.st_mtime_ns) != self._workloads_version:
                self._workloads_version = status.st_ino, status.st_mtime_ns
                self._workload_at = {workload.address: workload for workload in read_workloads(self._workloads_file)}

    def prepare(self, query: dns.message.Message, client: str) -> list[asyncio.Event]:
        """See `server.Prepare`."""
        if not self._reports_lookups:
            return []
        self.refresh()
        namespace = self.namespace_of(client)
        return self.lookups.report(self._zone.topics(query, namespace), namespace)

    def resolve(self, query: dns.message.Message, client: str) -> dns.message.Message | None:
        """See `server.Resolve`."""
        if self._must_fail(client):
            failure = dns.message.make_response(query, recursion_available=True)
            failure.set_rcode(dns.rcode.SERVFAIL)
            return failure
        self.refresh()
        namespace = self.namespace_of(client)
        response = self._zone.answer(query, namespace, self._workload_at.get(client))
        if response is None or response.rcode() != dns.rcode.NXDOMAIN or not self.lookups.is_partial:
            return response
        is_certain = self.lookups.is_followed(self._zone.topics(query, namespace), namespace)
        return response if is_certain else unknown_response(query)

    def _must_fail(self, client: str) -> bool:
        try:
            until_s = msgspec.json.decode(self._failing_file.read_bytes(), type=dict[str, float])
        except (OSError, msgspec.MsgspecError):  # the file exists only on a node that has had such a fault
            return False
        return time.monotonic() < until_s.get(client, 0)

    def namespace_of(self, client: str) -> str:
        """Return the namespace of the workload with an address."""
        workload = self._workload_at.get(client)
        return workload.namespace if workload else "default"


async def serve(options: ResolverOptions, tcp: socket.socket, udp: socket.socket) -> None:
    """Serve until the node's network or data directory has been removed."""
    resolver = Resolver(options)
    clients = IPv4Network(options.subnet)
    server = DnsServer(tcp, udp, clients, resolver.resolve, options.upstream, resolver.namespace_of, resolver.prepare)
    async with asyncio.TaskGroup() as tasks:
        reporting = tasks.create_task(resolver.lookups.run())
        while _is_needed(options):
            resolver.refresh()  # so that the first query after a quiet time finds no backlog
            await asyncio.sleep(CHECK_INTERVAL_S)
        reporting.cancel()
    await server.close()


def _is_needed(options: ResolverOptions) -> bool:
    return Path(options.workloads_file).exists() and Path(options.catalog_file).parents[1].exists()


def main(arguments: list[str]) -> None:
    """Run with the options in JSON, and the descriptors of the TCP and UDP sockets."""
    tcp, udp = (socket.socket(fileno=int(fd)) for fd in arguments[1:])
    asyncio.run(serve(msgspec.json.decode(arguments[0], type=ResolverOptions), tcp, udp))


if __name__ == "__main__":
    patch_asyncio_timeout()
    main(sys.argv[1:])

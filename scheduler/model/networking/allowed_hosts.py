"""Decide where a function may send HTTP requests, from its ``allowed_hosts``. No I/O.

A request passes two checks: its URL must be listed, and so must the address that it connects to. The second check is
needed because the owner of a name can point it anywhere, also between two lookups (DNS rebinding). A name stands in for
its address in only two cases, in which something other than that owner vouches for the answer:

- Over HTTPS, a public address has to present a certificate for the name before it gets the request.
- The cluster's own DNS answers for a service, with a virtual IP that leads only to that service.

So no list of the nodes' or the replicas' addresses is needed, which would be out of date after a membership change.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from msgspec import Struct

from scheduler.model.networking.network import DOMAIN, SERVICE_RANGE

DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_VIRTUAL_IPS: Final = IPv4Network(SERVICE_RANGE)
_ORIGIN: Final = re.compile(r"(?:(?P<scheme>https?)://)?(?P<host>[-_a-z0-9.*/]+?)(?::(?P<port>[0-9]{1,5}))?/?")
_NAME: Final = re.compile(r"(\*\.)?([-_a-z0-9]{1,63}\.)*[a-z][-_a-z0-9]{0,62}")
"""The last label begins with a letter, because the C library reads 2130706433 and 0x7f.1 as addresses."""


class Origin(Struct, frozen=True):
    """A scheme, host and port (RFC 6454). In the list, a name may begin with ``*.``, and an address may be a range."""

    scheme: str
    host: str | IPv4Network
    port: int

    @classmethod
    def parse(cls, text: str) -> Origin:
        """Read ``[SCHEME://]HOST[:PORT]``. The default scheme is https. Raises ValueError."""
        parts = _ORIGIN.fullmatch(text.lower()) if text.isascii() else None
        if parts is None:
            raise ValueError("expected http or https, a name or an IPv4 address, and an optional port")
        scheme = parts["scheme"] or "https"
        port = int(parts["port"] or DEFAULT_PORTS[scheme])
        if not 1 <= port <= 65_535:
            raise ValueError("the port must be from 1 to 65535")
        if _NAME.fullmatch(parts["host"]):
            return cls(scheme, parts["host"], port)
        try:
            return cls(scheme, IPv4Network(parts["host"]), port)
        except ValueError:
            raise ValueError("the host is neither a name without a path nor an IPv4 address or range") from None

    @property
    def is_service(self) -> bool:
        """Whether the host is the full name of one of the cluster's services."""
        return isinstance(self.host, str) and self.host.endswith(f".svc.{DOMAIN}")

    def covers(self, other: Origin) -> bool:
        """Return whether this entry of the list includes `other`."""
        if (self.scheme, self.port) != (other.scheme, other.port):
            return False
        if isinstance(self.host, IPv4Network):
            return isinstance(other.host, IPv4Network) and other.host.subnet_of(self.host)
        if self.host.startswith("*."):
            return isinstance(other.host, str) and other.host.endswith(self.host[1:])
        return self.host == other.host


class AllowedHosts:
    """A function's list. Raises ValueError, which names the entry, if an entry is invalid or could never be reached."""

    def __init__(self, entries: Iterable[str]) -> None:
        origins = {}
        for entry in entries:
            try:
                origins[entry] = Origin.parse(entry)
            except ValueError as error:
                raise ValueError(f"{entry}: {error}") from None
        self.origins = tuple(origins.values())
        with_address = [(origin.scheme, origin.port) for origin in self.origins if isinstance(origin.host, IPv4Network)]
        for entry, origin in origins.items():
            if origin.scheme == "http" and not origin.is_service and ("http", origin.port) not in with_address:
                raise ValueError(f"{entry}: without HTTPS, the name's address must be listed too, with the same port")

    def lists(self, origin: Origin) -> bool:
        """Return whether a URL may have this origin."""
        return any(entry.covers(origin) for entry in self.origins)

    def permits(self, origin: Origin, address: str) -> bool:
        """Return whether a request for a listed `origin` may connect to an IPv4 address."""
        if self.lists(Origin(origin.scheme, IPv4Network(address), origin.port)):
            return True
        if origin.is_service:
            return IPv4Address(address) in _VIRTUAL_IPS
        return origin.scheme == "https" and IPv4Address(address).is_global

"""How a client reaches the API: which CA it trusts, and when it may use clear text."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
from typing import Any
from urllib.parse import urlsplit

import aiohttp
from cryptography import x509

from cluster.errors import ClearText
from cluster.identity.tls import api_client_context, is_loopback, unverified_context
from cluster.identity.validity import RENEW_CA_HINT, validity_problem
from cluster.net.connector import tcp_connector
from cluster.runtime.compat import patch_asyncio_timeout

CA_VARIABLE, CLEAR_TEXT_VARIABLE = "SKERRY_CA_FILE", "SKERRY_ALLOW_CLEAR_TEXT"
INSPECT_TIMEOUT_S = 1.0


def clear_text_allowed() -> bool:
    """Return whether the environment allows clear text beyond loopback."""
    return os.environ.get(CLEAR_TEXT_VARIABLE, "").lower() in ("1", "true")


class Connection:
    """The TLS settings of a client.

    Args:
        ca_file: The cluster's ``ca.pem``. Defaults to SKERRY_CA_FILE, and then to the system's CAs.
        allow_clear_text: Allow ``http://`` beyond loopback. SKERRY_ALLOW_CLEAR_TEXT=true does the same.

    Raises:
        ConfigError: The CA file cannot be read.
    """

    def __init__(self, ca_file: str | os.PathLike[str] | None = None, *, allow_clear_text: bool = False) -> None:
        patch_asyncio_timeout()  # every client has a connection, and its retries depend on timeouts
        ca_file = ca_file or os.environ.get(CA_VARIABLE)
        self.tls: ssl.SSLContext | None = api_client_context(ca_file) if ca_file else None
        self._allow_clear_text = allow_clear_text or clear_text_allowed()

    def url(self, address: str) -> str:
        """Turn ``host:port`` or a URL into a URL without a trailing slash.

        ``host:port`` means HTTPS, unless there is no CA file and clear text is allowed for that host.

        Raises:
            ClearText: The URL would expose the token.
        """
        scheme, separator, rest = address.rstrip("/").rpartition("://")
        authority = rest.partition("/")[0]
        host = authority.partition("]")[0] if authority.startswith("[") else authority.partition(":")[0]
        may_be_clear = self._allow_clear_text or ("@" not in authority and is_loopback(host))
        if not separator:
            return f"{'http' if may_be_clear and self.tls is None else 'https'}://{rest}"
        if scheme.lower() != "https" and not may_be_clear:
            raise ClearText(
                f"{address} would send the token over the network in clear text",
                hint=f"use https://; on a trusted network, pass --allow-clear-text or set {CLEAR_TEXT_VARIABLE}=true",
            )
        return f"{scheme}://{rest}"

    async def validity_hint(self, url: str) -> str:
        """Return the hint for a server whose certificate or CA has expired or is not valid yet.

        OpenSSL's error has no dates, so the certificate is read over an unverified connection that sends nothing.
        """
        authorities = self.tls.get_ca_certs(binary_form=True) if self.tls else ()
        advice = "check the clocks of this machine and of the replica"
        certificates = [("the CA", encoded, f"{advice}, or {RENEW_CA_HINT}") for encoded in authorities]
        parts = urlsplit(url)
        with contextlib.suppress(OSError):
            async with asyncio.timeout(INSPECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(parts.hostname, parts.port or 443, ssl=unverified_context())
            served = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            writer.transport.abort()
            certificates.append(("the server's certificate", served, f"{advice}, and the replica's log"))
        for name, encoded, remedy in certificates:
            with contextlib.suppress(ValueError, x509.InvalidVersion):
                if problem := validity_problem(x509.load_der_x509_certificate(encoded)):
                    return f"{name} {problem}; {remedy}"
        return advice

    def connector(self, **options: Any) -> aiohttp.TCPConnector:
        """Create an aiohttp connector that trusts the CA."""
        return tcp_connector(ssl=self.tls or True, **options)

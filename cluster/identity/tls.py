"""TLS 1.3 contexts for links, the API and clients."""

from __future__ import annotations

import contextlib
import copy
import ipaddress
import ssl
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from os import PathLike
from typing import Any

from cluster.errors import BadCertificate, ConfigError
from cluster.identity.principal import SCHEME, Role, parse_principal

CA, CERTIFICATE, KEY = "ca.pem", "cert.pem", "key.pem"
"""The files in every `security.tls_dir`."""
CA_KEY, API_TOKEN, SECRETS_KEY = "ca-key.pem", "token", "secrets-key"
"""The files that only replicas have. A replica that enrolled with a join token does not get the CA's key."""

_NOT_YET_VALID, _EXPIRED = 9, 10
"""OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED."""
_UNKNOWN_ISSUER = (7, 18, 19, 20, 21)
"""OpenSSL's verification errors for a certificate that the trusted CA did not sign."""
_REASONS = {
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the peer reports that our certificate has expired",
    "TLSV1_ALERT_UNKNOWN_CA": "the peer does not trust our certificate: it uses another cluster's CA",
    "HTTP_REQUEST": "the peer does not use TLS",
    "WRONG_VERSION_NUMBER": "the peer does not use TLS",
}


def is_loopback(host: str) -> bool:
    """Return whether traffic to `host` stays on this machine. Names other than localhost are not resolved."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def _original(error: BaseException | None) -> BaseException | None:
    """Return OpenSSL's error, which aiohttp wraps."""
    while error is not None and not getattr(error, "library", None):
        error = error.__cause__
    return error


def is_validity_error(error: BaseException) -> bool:
    """Return whether a handshake failed because a certificate has expired or is not valid yet."""
    return getattr(_original(error), "verify_code", None) in (_NOT_YET_VALID, _EXPIRED)


def describe_tls_error(error: BaseException | None) -> str:
    """Explain the TLS failure that caused `error`, or return "" if there was none."""
    error = _original(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code == _NOT_YET_VALID:
            return "the peer's certificate or its CA is not valid yet: a clock is wrong, or was when it was issued"
        if error.verify_code == _EXPIRED:
            return "the peer's certificate has expired"
        if error.verify_code in _UNKNOWN_ISSUER:
            return "the peer's certificate is not signed by the trusted CA: it may belong to another cluster"
        return f"the peer's certificate is not valid: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return _REASONS.get(error.reason, f"TLS failed: {str(error.reason).lower().replace('_', ' ')}")
    return ""


def certificate_uri(certificate: Any) -> str:
    """Return the Skerry URI in a verified certificate, as `ssl.SSLSocket.getpeercert` returns it, or ""."""
    names = (certificate or {}).get("subjectAltName", ())
    return next((value for kind, value in names if kind == "URI" and value.startswith(f"{SCHEME}:")), "")


class _Handshake:
    """What one outgoing connection expects of the server, and why its handshake failed, if it did."""

    def __init__(self, replica: str) -> None:
        self.replica = replica
        self.failure = ""


_handshake: ContextVar[_Handshake | None] = ContextVar("handshake", default=None)


@contextlib.contextmanager
def expecting(replica: str = "") -> Iterator[None]:
    """Require that links opened in this block lead to `replica`, or to any replica if it is ""."""
    token = _handshake.set(_Handshake(replica))
    try:
        yield
    finally:
        _handshake.reset(token)


def handshake_failure() -> str:
    """Return why a handshake failed in the enclosing `expecting` block, or ""."""
    handshake = _handshake.get()
    return handshake.failure if handshake else ""


class _Connection(ssl.SSLObject):
    """A TLS connection that reports a failed handshake at both ends.

    asyncio closes such a connection silently, without sending OpenSSL's alert. Asking for more input first makes it
    send the alert, and the peer then closes the connection.
    """

    report: Callable[[str], None]
    verify: Callable[[str], None]
    _error: ssl.SSLError | None = None

    def do_handshake(self) -> None:
        if self._error is not None:
            raise copy.copy(self._error)
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except ssl.SSLError as error:
            self.report(describe_tls_error(error))
            if not isinstance(error, ssl.SSLCertVerificationError):
                raise
            # A traceback refers to `self`. Once Dask is imported, even a copy of an error has one.
            self._error = copy.copy(error).with_traceback(None)
            raise ssl.SSLWantReadError from None
        try:
            self.verify(certificate_uri(self.getpeercert()))
        except BadCertificate as error:
            self.report(error.message)
            raise ssl.SSLError(error.message) from None


class _Context(ssl.SSLContext):
    """A context of a replica or node. As a client, it verifies the server's identity instead of its address."""

    sslobject_class = _Connection
    cluster = ""
    on_refused: Callable[[str], None]

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        connection = super().wrap_bio(*arguments, **options)
        assert isinstance(connection, _Connection), "see sslobject_class"
        if connection.server_side:
            connection.report, connection.verify = self.on_refused, lambda uri: None  # `Gate` checks each request
        else:
            handshake = _handshake.get() or _Handshake("")
            connection.report = lambda why: setattr(handshake, "failure", why)
            connection.verify = lambda uri: self._verify_server(uri, handshake.replica)
        return connection

    def _verify_server(self, uri: str, replica: str) -> None:
        found = parse_principal(uri)
        if found.role is not Role.REPLICA or self.cluster not in ("", found.cluster) or replica not in ("", found.name):
            raise BadCertificate(
                f"expected {replica or 'a replica'} of cluster {self.cluster}, "
                f"but the certificate is for {found.role} {found.name} of cluster {found.cluster}"
            )


def link_client_context(ca_pem: str, cluster: str = "") -> ssl.SSLContext:
    """Create a context that connects to replicas of `cluster`, or of any cluster that the CA signs for."""
    context = _Context(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # links may pass through a proxy
    context.cluster = cluster
    context.load_verify_locations(cadata=ca_pem)
    return context


def unverified_context() -> ssl.SSLContext:
    """Create a context that accepts any server. Nothing secret may be sent through it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def server_context(on_refused: Callable[[str], None], client_ca_pem: str = "") -> ssl.SSLContext:
    """Create a server's context, which calls `on_refused` with the reason for each failed handshake.

    With `client_ca_pem`, it verifies client certificates. They are optional, because an enrolling machine has none.
    """
    context = _Context(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # a resumed session would skip the expiry check
    context.on_refused = on_refused
    if client_ca_pem:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.load_verify_locations(cadata=client_ca_pem)
    return context


def api_client_context(ca_file: str | PathLike[str]) -> ssl.SSLContext:
    """Create the context of an API client, which checks host names as curl does. Raises ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_verify_locations(ca_file)
    except OSError as error:
        why = "it holds no certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigError(f"the CA file {ca_file} cannot be used: {why}", hint=f"pass the cluster's {CA}") from None
    return context

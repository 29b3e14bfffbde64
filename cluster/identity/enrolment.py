"""Get a first certificate with a join token, and renew it. The replicas' side is `scheduler.server.identity`.

Enrolment first downloads the CA over an unverified connection and compares it with the fingerprint in the join token.
Only then is the token's secret sent, over a connection that this CA verifies. Each exchange is one request and one
response on a WebSocket.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final

import msgspec
import structlog
from msgspec import Meta, Struct

from cluster.config.settings import Config, HostName, Id, Pool
from cluster.errors import BadCertificate, BadJoinToken, ConfigError, PeerError, PeerNotReached, SkerryError
from cluster.http.problems import Problem, refusal_of
from cluster.identity.certificates import Credentials, fingerprint, first_certificate, signing_request, write_secret
from cluster.identity.principal import Role
from cluster.identity.tls import CA, CERTIFICATE, expecting, link_client_context, unverified_context
from cluster.identity.validity import RENEW_CA_HINT
from cluster.net.interfaces import DialRefused, Network
from cluster.net.tcp import AiohttpNetwork

CA_PATH, ENROL_PATH, RENEW_PATH = "/v1/ca", "/v1/enrol", "/v1/renew"
MESSAGE_BYTES_MAX: Final = 64 << 10
EXCHANGE_S: Final = 10.0
CLOSE_S: Final = 1.0
RETRY_S: Final = 0.5
CHECK_S: Final = 60.0
"""The longest pause between looks at the clock, which may jump, and between attempts to renew."""

_JOIN_TOKEN = re.compile(r"skerry-join-([0-9a-f]{64})-([0-9a-f]{32})")
Hosts = Annotated[tuple[HostName, ...], Meta(max_length=32)]
FileName = Annotated[str, Meta(pattern=r"^[a-z][a-z.-]{0,30}\Z")]

log = structlog.get_logger("tls")


class CertificateRequest(Struct, frozen=True):
    """A request to enrol or renew. A renewal sets only the first two fields: the rest comes from its certificate."""

    signing_request: str
    hosts: Hosts = ()
    secret: str = ""
    role: Role = Role.NODE
    name: Id = ""
    pool: Pool | None = None


class CertificateResponse(Struct, frozen=True):
    """A certificate in PEM, or a problem. A new replica also gets the `files` that all replicas share."""

    certificate: str = ""
    files: dict[FileName, str] = {}
    problem: Problem | None = None


class EnrolmentRefused(SkerryError):
    """A replica refused to enrol this machine. The code gives the reason."""

    def __init__(self, code: str, message: str, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # per refusal, not per class


def join_token(ca_pem: str, secret: str) -> str:
    """Combine the CA's fingerprint and a secret of 32 hex digits into a join token."""
    return f"skerry-join-{fingerprint(ca_pem)}-{secret}"


def certificate_hosts(config: Config) -> tuple[str, ...]:
    """Return the names that a replica's certificate needs: `security.hosts` and the names of its addresses."""
    replica = config.replica
    addresses = (replica.listen_api, replica.listen_links, replica.peers.get(replica.id, ""))
    hosts = (*config.security.hosts, *(address.rpartition(":")[0].strip("[]") for address in addresses))
    return tuple(host for host in dict.fromkeys(hosts) if host not in ("", "0.0.0.0", "::"))  # noqa: S104  not bound


async def enrol(
    directory: Path,
    token: str,
    addresses: Sequence[str],
    request: CertificateRequest,
    *,
    timeout_s: float,
    routes: Mapping[str, str] | None = None,
) -> None:
    """Generate a key in `directory` and save its certificate there. Repeating this does not use the token again.

    Args:
        token: A join token.
        addresses: ``host:port`` of replicas, on either port. They are tried in turn for `timeout_s`.
        request: Role, name, pool and hosts. The signing request and the secret are filled in.

    Raises:
        BadJoinToken: The token is malformed.
        BadCertificate: No address belongs to the token's cluster.
        ConfigError: The directory is not writable.
        SkerryError: No replica was reachable, or one rejected the request.
    """
    parsed = _JOIN_TOKEN.fullmatch(token.strip())
    if parsed is None:
        raise BadJoinToken("this is not a join token", hint="copy the whole output of `skerry tls token create`")
    pinned, secret = parsed.groups()
    deadline_s = time.monotonic() + timeout_s
    try:
        request = msgspec.structs.replace(request, signing_request=signing_request(directory), secret=secret)
        while True:
            errors: list[SkerryError] = []
            for address in addresses:
                try:
                    ca_pem = await _download_ca(address, pinned, routes)
                    network = AiohttpNetwork(routes, link_client_context(ca_pem))
                    response = await exchange(network, address, ENROL_PATH, request)
                except SkerryError as error:
                    if isinstance(error, PeerError) and not error.peer_retryable:
                        raise EnrolmentRefused(error.peer_code, error.message, error.hint) from None
                    errors.append(error)
                    continue
                for name, text in {**response.files, CA: ca_pem, CERTIFICATE: response.certificate}.items():
                    write_secret(directory / name, text)
                return
            if time.monotonic() >= deadline_s or all(isinstance(error, BadCertificate) for error in errors):
                raise errors[0]
            await asyncio.sleep(RETRY_S)
    except OSError as error:
        raise ConfigError(f"cannot write to {directory}: {error.strerror}", hint="check security.tls_dir") from None


async def _download_ca(address: str, pinned: str, routes: Mapping[str, str] | None) -> str:
    try:
        offered = await exchange(AiohttpNetwork(routes, unverified_context()), address, CA_PATH, None)
        ca_pem = first_certificate(offered.certificate)  # a second certificate must not become trusted with it
    except (ValueError, PeerError):
        ca_pem = ""
    if not ca_pem or fingerprint(ca_pem) != pinned:
        raise BadCertificate(
            f"the CA at {address} is not the one in the join token, so the token was not sent",
            hint="the address belongs to another cluster, or the connection is being intercepted",
        )
    return ca_pem


async def exchange(
    network: Network, address: str, path: str, request: CertificateRequest | None
) -> CertificateResponse:
    """Send one request to a replica.

    Raises:
        PeerNotReached: There was no valid response.
        PeerError: The replica rejected the request.
    """
    try:
        async with asyncio.timeout(EXCHANGE_S), network.client(reuse=False) as client:
            with expecting():
                channel = await client.dial(
                    address, path, headers={}, frame_bytes_max=MESSAGE_BYTES_MAX, close_s=CLOSE_S
                )
            try:
                if request is not None:
                    await channel.send_bytes(msgspec.json.encode(request))
                response = msgspec.json.decode(await channel.receive(), type=CertificateResponse)
            finally:
                await channel.hang_up()
    except DialRefused as error:
        code, message, hint = refusal_of(error)
        raise PeerError(message, hint=hint, code=code, retryable=False, outcome="not-done", details={}) from None
    except (ConnectionError, TimeoutError, SkerryError, msgspec.MsgspecError) as error:
        raise PeerNotReached(
            f"no response from {address}: {str(error) or 'timed out'}", hint="is a replica with TLS running there?"
        ) from None
    if (problem := response.problem) is not None:
        raise PeerError(
            problem.detail,
            hint=problem.hint,
            code=problem.code,
            retryable=problem.retryable,
            outcome="not-done",
            details={},
        )
    return response


class Renewer:
    """Renews a process's certificate halfway through its lifetime, or at once if it is invalid or lacks a host.

    Args:
        network: Dials with the process's current certificate.
        addresses: Returns the link addresses of the replicas to ask.
        hosts: Names and addresses that a replica's certificate must contain.
        lifetime_s: The lifetime of a certificate that this process signs itself, if it has the CA's key.
    """

    def __init__(
        self,
        credentials: Credentials,
        network: Network,
        addresses: Callable[[], Iterable[str]],
        *,
        hosts: Sequence[str] = (),
        lifetime_s: float = 0.0,
    ) -> None:
        self._credentials = credentials
        self._network = network
        self._addresses = addresses
        self._hosts = tuple(hosts)
        self._lifetime_s = lifetime_s
        self.alert = ""
        """Why the last attempt failed, or ""."""

    async def run(self) -> None:
        """Keep the certificate valid until cancelled."""
        credentials, pause_s = self._credentials, RETRY_S
        complete = set(self._hosts) <= set(credentials.hosts)
        while True:
            await self._wait_for_valid_ca()
            if complete and not credentials.problem and (left_s := credentials.renew_s - time.time()) > 0:
                self.alert = ""
                await asyncio.sleep(min(left_s, CHECK_S))
                continue
            try:
                await self._renew()
            except (SkerryError, OSError, ValueError) as error:
                left_s = credentials.expires_s - time.time()
                expiry = f"expires in {left_s / 3600:.1f} h" if left_s > 0 else "has expired"
                if left_s > 0 and credentials.problem:
                    expiry = credentials.problem
                why = error.message if isinstance(error, SkerryError) and left_s <= 0 else error
                self.alert = f"the certificate of {credentials.principal.name} {expiry} and cannot be renewed: {why}"
                if left_s <= 0 and credentials.authority is None:  # replicas accept no renewal from it any more
                    log.error(self.alert, hint=credentials.expiry_hint)
                else:
                    log.warning(self.alert, hint=getattr(error, "hint", ""))
                pause_s = min(2 * pause_s, CHECK_S, max(RETRY_S, left_s / 4) if left_s > 0 else CHECK_S)
            else:
                self.alert, complete, pause_s = "", True, RETRY_S
                log.info("renewed the certificate", valid_s=round(credentials.expires_s - time.time()))
                if warning := credentials.ca_warning:
                    log.warning(warning)
                if credentials.renew_s <= time.time():  # this clock is far ahead of the issuer's
                    pause_s = min(CHECK_S, max(RETRY_S, (credentials.expires_s - time.time()) / 4))
            await asyncio.sleep(pause_s)

    async def _wait_for_valid_ca(self) -> None:
        is_logged = False
        while problem := self._credentials.ca_problem:
            self.alert = f"the CA of {self._credentials.principal.name} {problem}"
            if not is_logged:
                log.error(self.alert, hint=f"correct the clock; if it is right, {RENEW_CA_HINT}")
                is_logged = True
            await asyncio.sleep(RETRY_S)

    async def _renew(self) -> None:
        """Install a new certificate. A replica whose clock yields an invalid one is skipped like one that is down."""
        credentials = self._credentials
        hosts = tuple(dict.fromkeys((*credentials.hosts, *self._hosts)))
        request = CertificateRequest(signing_request(credentials.directory), hosts)
        if credentials.authority is not None:
            signed = credentials.authority.sign(request.signing_request, credentials.principal, hosts, self._lifetime_s)
            credentials.install(signed)
            return
        failure: Exception = PeerNotReached("no other replica is known", hint="copy ca-key.pem to this replica")
        for address in tuple(self._addresses()):
            try:
                credentials.install((await exchange(self._network, address, RENEW_PATH, request)).certificate)
            except (SkerryError, ValueError) as error:
                failure = failure if isinstance(failure, PeerError) and not failure.peer_retryable else error
            else:
                return
        raise failure

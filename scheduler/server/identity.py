"""Access control for the link port, and the replica's side of enrolment and certificate renewal.

`LINK_ROUTES` lists the roles that may open each path. RPCs and Raft messages travel only on `LINK_PATH`, and every RPC
also requires that its sender is a member.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from cluster.auth import AuditRecord, redact
from cluster.config.settings import Config
from cluster.errors import BadRequest, NoAuthority, NotAMember, SkerryError
from cluster.http.problems import problem_of, refusal_response
from cluster.identity.certificates import Authority, Credentials, key_id
from cluster.identity.enrolment import (
    CA_PATH,
    CLOSE_S,
    ENROL_PATH,
    EXCHANGE_S,
    MESSAGE_BYTES_MAX,
    RENEW_PATH,
    CertificateRequest,
    CertificateResponse,
)
from cluster.identity.principal import Gate, Principal, Role
from cluster.identity.tls import API_TOKEN, CA_KEY, SECRETS_KEY
from cluster.net.interfaces import Channel, Response, UpgradeHandler, UpgradeRequest
from cluster.telemetry.log import Logger
from raft.transport.framing import LINK_PATH
from scheduler.encryption import read_key_file
from scheduler.fsm import FSM
from scheduler.model.agent_protocol import NODE_HEALTH_PATH, PROVISIONAL_PATH, SESSION_PATH
from scheduler.model.commands import Enrol, RevokeIdentity
from scheduler.replication.proposals import Applied, Proposer
from scheduler.state.tables.identities import check_enrolment

PUBLIC: Final[tuple[Role, ...]] = ()
LINK_ROUTES: Final[Mapping[str, tuple[Role, ...]]] = {
    LINK_PATH: (Role.REPLICA,),
    SESSION_PATH: (Role.NODE,),
    PROVISIONAL_PATH: (Role.NODE,),
    NODE_HEALTH_PATH: (Role.NODE,),
    RENEW_PATH: (Role.REPLICA, Role.NODE),
    CA_PATH: PUBLIC,
    ENROL_PATH: PUBLIC,  # needs a join token
}
"""The roles that may open each path of the link port. The public ones are also served on the API port."""

BARRIER_S: Final = 3.0
PROPOSE_S: Final = 5.0
REFUSAL_LOG_INTERVAL_S: Final = 5.0
PUBLIC_EXCHANGES_MAX: Final = 128
"""How many exchanges without a certificate may be open. Each takes a connection that cannot be evicted as idle."""


def load_credentials(config: Config) -> Credentials | None:
    """Load the replica's certificate, or return None in clear text. Raises ConfigError."""
    if not config.security.tls_dir:
        return None
    credentials = Credentials(Path(config.security.tls_dir))
    credentials.require(config.cluster.name, Role.REPLICA, config.replica.id)
    return credentials


class LinkGuard:
    """Applies `LINK_ROUTES` to the handlers of the link port, and logs refusals."""

    def __init__(
        self, gate: Gate, log: Logger, now_s: Callable[[], float], audit: Callable[[AuditRecord], None]
    ) -> None:
        self._audit = audit
        self._gate = gate
        self._log = log
        self._now_s = now_s
        self._quiet_until_s: dict[tuple[str, str], float] = {}

    def protect(self, sockets: Mapping[str, UpgradeHandler]) -> dict[str, UpgradeHandler]:
        """Wrap each handler. Every path must be listed in `LINK_ROUTES`."""
        return {path: partial(self._handle, path, LINK_ROUTES[path], handler) for path, handler in sockets.items()}

    async def _handle(
        self, path: str, roles: tuple[Role, ...], handler: UpgradeHandler, request: UpgradeRequest
    ) -> Response | None:
        try:
            if roles != PUBLIC:
                principal = self._gate.admit(request, roles)
                request.mark_authenticated()
                if principal.role == Role.NODE:
                    request.mark_agent()
        except SkerryError as error:
            self._audit(
                AuditRecord(address=request.remote or "", action=f"link {path}", result=error.code, refused=True)
            )
            if (now_s := self._now_s()) >= self._quiet_until_s.get((path, error.code), now_s):
                self._quiet_until_s[path, error.code] = now_s + REFUSAL_LOG_INTERVAL_S
                self._log.error(
                    "link refused", path=path, code=error.code, why=error.message, hint=error.hint, ip=request.remote
                )
            return refusal_response(error)
        return await handler(request)


class CertificateIssuer:
    """Signs certificates for machines that enrol or renew.

    Args:
        members: Returns the IDs of the current replicas, without replicas that were added but have never connected.
        wall_ms: Returns Unix time in milliseconds.
    """

    def __init__(
        self,
        *,
        config: Config,
        credentials: Credentials,
        gate: Gate,
        state: FSM,
        proposer: Proposer,
        members: Callable[[], Collection[str]],
        wall_ms: Callable[[], int],
        log: Logger,
        audit: Callable[[AuditRecord], None],
    ) -> None:
        self._audit = audit
        self._config = config
        self._credentials = credentials
        self._gate = gate
        self._state = state
        self._proposer = proposer
        self._members = members
        self._wall_ms = wall_ms
        self._public: dict[asyncio.Timeout, None] = {}
        self._quiet_until_s: dict[str, float] = {}
        self._log = log

    def public_sockets(self) -> dict[str, UpgradeHandler]:
        """Return the handlers that need no certificate."""
        return {CA_PATH: partial(self._serve, self._ca), ENROL_PATH: partial(self._serve, self._enrol)}

    def sockets(self) -> dict[str, UpgradeHandler]:
        """Return the handlers for the link port."""
        return {**self.public_sockets(), RENEW_PATH: partial(self._serve, self._renew)}

    async def revoke_replica(self, replica: str) -> None:
        """Revoke the certificate of a replica that was removed."""
        try:
            await self._proposer.propose(RevokeIdentity("replica", replica, self._wall_ms()), timeout_s=PROPOSE_S)
        except SkerryError as error:
            hint = f"run `skerry tls revoke replica {replica}`"
            self._log.error("a removed replica's certificate may not be revoked", why=error.message, hint=hint)

    async def _serve(
        self, respond: Callable[[UpgradeRequest, Channel], Awaitable[CertificateResponse]], request: UpgradeRequest
    ) -> Response | None:
        try:
            channel = await request.accept(frame_bytes_max=MESSAGE_BYTES_MAX, close_s=CLOSE_S)
        except ConnectionError:
            return refusal_response(BadRequest("not a WebSocket upgrade", hint="enrol with --join-token"))
        try:
            async with self._deadline(public=respond != self._renew):
                try:
                    response = await respond(request, channel)
                except SkerryError as error:
                    self._report_refusal(error, request.remote or "")
                    response = CertificateResponse(problem=problem_of(error, None))
                await channel.send_bytes(msgspec.json.encode(response, enc_hook=str))
                await channel.close()
        except (ConnectionError, TimeoutError):
            await channel.hang_up()
        return None

    @contextlib.asynccontextmanager
    async def _deadline(self, *, public: bool) -> AsyncIterator[None]:
        """Raise TimeoutError after `EXCHANGE_S`, or in the oldest public exchange once there are too many."""
        async with asyncio.timeout(EXCHANGE_S) as deadline:
            if public:
                self._public[deadline] = None
            if len(self._public) > PUBLIC_EXCHANGES_MAX:
                oldest = next(iter(self._public))
                del self._public[oldest]
                if not oldest.expired():
                    oldest.reschedule(0)
            try:
                yield
            finally:
                self._public.pop(deadline, None)

    def _report_refusal(self, error: SkerryError, address: str) -> None:
        self._audit(AuditRecord(address=address, action="certificate", result=error.code, refused=True))
        if (now_s := asyncio.get_running_loop().time()) >= self._quiet_until_s.get(error.code, now_s):
            self._quiet_until_s[error.code] = now_s + REFUSAL_LOG_INTERVAL_S
            self._log.warning("no certificate issued", code=error.code, why=error.message, ip=address)

    async def _ca(self, upgrade: UpgradeRequest, channel: Channel) -> CertificateResponse:
        return CertificateResponse(self._credentials.ca_pem)

    async def _enrol(self, upgrade: UpgradeRequest, channel: Channel) -> CertificateResponse:
        request, authority = await _receive(channel), self._authority()
        if not request.name.strip() or request.name != request.name.strip():
            raise BadRequest("the request has no valid name", hint="pass --id")
        digest = hashlib.sha256(request.secret.encode()).hexdigest()
        await self._proposer.barrier(timeout_s=BARRIER_S)
        store = self._state.store
        # A crafted key can be slow to parse, so a caller without a token is rejected without that.
        token = store.identities.tokens.get(digest[:12])
        key = key_id(request.signing_request) if token is not None and token.digest == digest else ""
        command = Enrol(digest, request.role.value, request.name, request.pool or "", key, self._wall_ms())
        # Check first, so that callers without a token cannot write to the log. Only this check sees the members.
        in_use = request.name in self._members() or request.name in store.nodes.slot_of
        Applied(0, 0, check_enrolment(store.identities, 0, command, in_use=in_use)).checked_result()
        result = (await self._proposer.propose(command, timeout_s=PROPOSE_S)).checked_result()
        principal = Principal(self._config.cluster.name, request.role, request.name, result.pools, result.enrolled_ms)
        self._log.info("enrolled", role=request.role.value, name=request.name, join=digest[:12], ip=upgrade.remote)
        enrolled = AuditRecord(
            caller="join token",
            token=digest[:12],
            address=upgrade.remote or "",
            action="enrol",
            target=redact(f"{request.role} {request.name}"),
            result="ok",
        )
        self._audit(enrolled)
        files = self._shared_files() if request.role is Role.REPLICA else {}
        return CertificateResponse(self._sign(authority, request, principal), files)

    async def _renew(self, upgrade: UpgradeRequest, channel: Channel) -> CertificateResponse:
        request, authority = await _receive(channel), self._authority()
        await self._proposer.barrier(timeout_s=BARRIER_S)  # a replica that is cut off may not know of a revocation
        principal = self._gate.admit(upgrade, LINK_ROUTES[RENEW_PATH])
        if principal.role is Role.REPLICA and principal.name not in self._members():
            raise NotAMember(f"replica {principal.name} is not a member", hint="start it with --join")
        return CertificateResponse(self._sign(authority, request, principal))

    def _shared_files(self) -> dict[str, str]:
        """Return what every replica needs besides its certificate."""
        security = self._config.security
        files = {API_TOKEN: security.api_token}
        with contextlib.suppress(OSError):  # the new replica then reports the missing key, as this one does
            files[SECRETS_KEY] = read_key_file(security.secrets_key_file).decode(errors="replace")
        return files

    def _sign(self, authority: Authority, request: CertificateRequest, principal: Principal) -> str:
        lifetime_s = self._config.security.certificate_lifetime_s
        return authority.sign(request.signing_request, principal, request.hosts, lifetime_s, self._wall_ms() / 1000)

    def _authority(self) -> Authority:
        if self._credentials.authority is None:
            raise NoAuthority(
                f"replica {self._config.replica.id} cannot sign certificates",
                hint=f"use one of the first replicas, or copy {CA_KEY} into its security.tls_dir and restart it",
            )
        return self._credentials.authority


async def _receive(channel: Channel) -> CertificateRequest:
    try:
        return msgspec.json.decode(await channel.receive(), type=CertificateRequest)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise BadRequest(f"malformed request: {str(error)[:200]}", hint="enrol with --join-token") from None

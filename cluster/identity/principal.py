"""`Principal`, the authenticated identity of a replica or node, and `Gate`, which checks it on the link port.

With TLS, a principal is the URI in a certificate's subject alternative names. In clear text, replicas present the link
token, and each node presents a *node token*: its principal, signed with the link token.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Collection
from enum import StrEnum
from urllib.parse import parse_qs, urlsplit

from msgspec import Struct

from cluster.auth import bearer, tokens_equal
from cluster.errors import BadCertificate, BadToken, Revoked, WrongIdentity, WrongRole
from cluster.net.interfaces import UpgradeRequest

SCHEME = "skerry"


class Role(StrEnum):
    """The kind of process that a certificate identifies."""

    REPLICA = "replica"
    NODE = "node"


class Principal(Struct, frozen=True):
    """An authenticated replica or node.

    Attributes:
        cluster: The cluster name; "" in clear text, where the link token identifies the cluster.
        name: The replica or node ID; "" for the link token, which all replicas share.
        pools: The pools that a node may join; () for any.
        enrolled_ms: Unix time of the enrolment, which renewals keep. Revoking a name rejects all earlier enrolments.
            It is 0 in clear text, where nothing can be revoked.
    """

    cluster: str
    role: Role
    name: str
    pools: tuple[str, ...] = ()
    enrolled_ms: int = 0

    @property
    def uri(self) -> str:
        """The principal as a URI, such as ``skerry://prod/node/a1?enrolled=1700000000000&pools=batch,gpu``."""
        pools = f"&pools={','.join(self.pools)}" if self.pools else ""
        return f"{SCHEME}://{self.cluster}/{self.role}/{self.name}?enrolled={self.enrolled_ms}{pools}"

    def check(self, name: str, pool: str = "") -> None:
        """Raise WrongIdentity unless this principal may act as `name`, in `pool` if one is given."""
        if self.name not in ("", name):
            raise WrongIdentity(
                f"the credentials of {self.role} {self.name} do not allow acting as {name}",
                hint="give each machine its own credentials",
            )
        if pool and self.pools and pool not in self.pools:
            raise WrongIdentity(
                f"node {name} may not join pool {pool}", hint=f"set agent.pool to one of: {', '.join(self.pools)}"
            )


def parse_principal(uri: str) -> Principal:
    """Inverse of `Principal.uri`; raises BadCertificate."""
    try:
        parts = urlsplit(uri)
        _, role, name = parts.path.split("/")
        query = parse_qs(parts.query)
        pools = tuple(query["pools"][0].split(",")) if "pools" in query else ()
        if parts.scheme == SCHEME and name:
            return Principal(parts.netloc, Role(role), name, pools, int(query["enrolled"][0]))
    except (ValueError, KeyError):
        pass
    raise BadCertificate("the certificate names no replica or node", hint="use one that Skerry issued")


def node_token(link_token: str, node: str, pools: Collection[str] = ()) -> str:
    """Derive the clear-text credential of one node. It does not reveal the link token."""
    uri = Principal("", Role.NODE, node, tuple(pools)).uri
    return f"{uri}#{_signature(link_token, uri)}"


def authorization(token: str) -> dict[str, str]:
    """Return the headers that present a link token or node token. With TLS there is no token."""
    return {"Authorization": f"Bearer {token}"} if token else {}


def _signature(link_token: str, uri: str) -> str:
    return hmac.new(link_token.encode(), uri.encode(errors="replace"), "sha256").hexdigest()


class Gate:
    """Authenticates requests to the link port.

    Args:
        cluster: The cluster name that certificates must carry.
        link_token: The link token in clear text, or "" with TLS.
        is_revoked: Looks a principal up in the replicated state.
    """

    def __init__(
        self, cluster: str, link_token: str, is_revoked: Callable[[Principal], bool] = lambda principal: False
    ) -> None:
        self._cluster = cluster
        self.link_token = link_token
        self.is_revoked = is_revoked

    def admit(self, request: UpgradeRequest, roles: Collection[Role]) -> Principal:
        """Return the caller, which must have one of `roles`.

        Raises:
            BadToken, BadCertificate: The credentials are missing or not from this cluster.
            WrongRole, Revoked: They are genuine, but do not allow this.
        """
        principal = self._from_token(request) if self.link_token else self._from_certificate(request)
        if principal.role not in roles:
            raise WrongRole(
                f"this needs the credentials of a {' or '.join(roles)}, but the caller's role is {principal.role}",
                hint="replicas and agents have separate credentials; see the security guide",
            )
        self.check_revocation(principal)
        return principal

    def check_revocation(self, principal: Principal) -> None:
        """Raise Revoked if the principal was removed or revoked."""
        if self.is_revoked(principal):
            raise Revoked(
                f"the certificate of {principal.role} {principal.name} was revoked",
                hint="to enrol again, empty security.tls_dir and pass a new --join-token",
            )

    def _from_token(self, request: UpgradeRequest) -> Principal:
        given = bearer(request.header("Authorization")) or ""
        if tokens_equal(given, self.link_token):
            return Principal("", Role.REPLICA, "")
        uri, _, signature = given.partition("#")
        if tokens_equal(signature, _signature(self.link_token, uri)):
            return parse_principal(uri)
        raise BadToken(
            "the token is missing or not from this cluster",
            hint="replicas need the same security.link_token, and agents a security.node_token derived from it",
        )

    def _from_certificate(self, request: UpgradeRequest) -> Principal:
        if not request.certificate_uri:
            raise BadCertificate("no client certificate was presented", hint="enrol this machine with --join-token")
        principal = parse_principal(request.certificate_uri)
        if principal.cluster != self._cluster:
            raise BadCertificate(
                f"the certificate is for cluster {principal.cluster}, but this is {self._cluster}",
                hint="check cluster.name and the replicas' addresses",
            )
        return principal

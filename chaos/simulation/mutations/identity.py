"""Mutations of the checks on the link port."""

from __future__ import annotations

from collections.abc import Collection

from chaos.simulation.mutations.registry import mutation
from cluster.identity.principal import Gate, Principal, Role
from cluster.net.interfaces import UpgradeRequest
from raft.transport.framing import Identity, LiveLink, Relayed
from scheduler.model.agent_protocol import AgentHello
from scheduler.server.parts.roster import Roster

_admit = Gate.admit


@mutation(
    "hello-trusted",
    replaces="scheduler.sessions.handshake:check_identity",
    checker="no-impersonation",
    lesson="a node that may choose its name and pool can obtain the work and the secrets of any other",
)
def trust_hello(principal: Principal, hello: AgentHello) -> None:
    """Believe the name and pool in an agent's hello."""


@mutation(
    "role-not-checked",
    replaces="cluster.identity.principal:Gate.admit",
    checker="no-impersonation",
    lesson="a node that may open a replica's link can send Raft messages",
)
def admit_any_role(self: Gate, request: UpgradeRequest, roles: Collection[Role]) -> Principal:
    """Accept any valid credentials on every path."""
    return _admit(self, request, tuple(Role))


@mutation(
    "non-member-served",
    replaces="scheduler.server.parts.roster:Roster.require_member",
    checker="no-impersonation",
    lesson="a replica's credentials must not be enough to commit commands before it joins or after it leaves",
)
def serve_anyone(self: Roster, sender: str) -> None:
    """Serve the RPCs of any replica that has opened a link."""


@mutation(
    "relay-trusted",
    replaces="raft.transport.relay:check_relayed",
    checker="relayed-by-members",
    lesson="an envelope only claims its origin, so anyone who may relay can speak for every member",
)
def trust_envelope(envelope: Relayed, sender: LiveLink, me: Identity, members: Collection[str]) -> str:
    """Believe the path in an envelope, whoever delivers it."""
    return ""

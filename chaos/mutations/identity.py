"""Mutations of the checks on the link port."""

from __future__ import annotations

from collections.abc import Collection

from cluster.identity.principal import Gate, Principal, Role
from cluster.net.interfaces import UpgradeRequest
from raft.transport.framing import Identity, LiveLink, Relayed
from scheduler.model.agent_protocol import AgentHello
from scheduler.server.server import Replica

_admit = Gate.admit


def trust_hello(principal: Principal, hello: AgentHello) -> None:
    """`hello-trusted`: believe the name and pool in an agent's hello."""


def admit_any_role(self: Gate, request: UpgradeRequest, roles: Collection[Role]) -> Principal:
    """`role-not-checked`: accept any valid credentials on every path."""
    return _admit(self, request, tuple(Role))


def serve_anyone(self: Replica, sender: str) -> None:
    """`non-member-served`: serve the RPCs of any replica that has opened a link."""


def trust_envelope(envelope: Relayed, sender: LiveLink, me: Identity, members: Collection[str]) -> str:
    """`relay-trusted`: believe the path in an envelope, whoever delivers it."""
    return ""

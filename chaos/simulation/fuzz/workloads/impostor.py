"""A client that attacks the link port with genuine credentials that do not allow what it tries."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Final

from chaos.backends.protocols import Emitter
from chaos.simulation.cluster import SimCluster
from chaos.simulation.configs import LINK_TOKEN, peer_address
from cluster.identity.principal import authorization, node_token
from cluster.net.interfaces import Channel, Client, DialRefused
from raft.transport import framing
from scheduler.model import agent_protocol, commands
from scheduler.model.agent_protocol import AgentHello, Frame, SessionAccepted, SessionRefused
from scheduler.model.types import DEFAULT_POOL, Capacity
from scheduler.replication.proposals import PROPOSE, ProposeRequest, encode_request

NAME: Final = "impostor"
"""The impostor's node, its only allowed pool, its replica ID, and the pool that it tries to create."""
ATTACK_S: Final = 1.0
FORGED_ID: Final = 1 << 35
"""A message number that no replica reaches in a run."""


class Impostor:
    """Attacks the leader, and records each outcome as an ``impostor`` event for the checker `no-impersonation`."""

    def __init__(self, client: Client, cluster: SimCluster, trace: Emitter) -> None:
        self._client = client
        self._cluster = cluster
        self._trace = trace
        self._token = node_token(LINK_TOKEN, NAME, (NAME,))

    async def run(self) -> None:
        """Try each attack once."""
        leader = self._cluster.leader()
        if leader is None:
            return
        await self._record(leader, "registered under another name", self._register(leader, f"not-{NAME}", NAME))
        await self._record(leader, "joined a forbidden pool", self._register(leader, NAME, DEFAULT_POOL))
        await self._record(leader, "opened a replica's link as a node", self._link_as_node(leader))
        with contextlib.suppress(ConnectionError, TimeoutError):
            await self._propose_as_non_member(leader)

    async def _record(self, leader: str, attack: str, attempt: Awaitable[bool]) -> None:
        try:
            async with asyncio.timeout(ATTACK_S):
                accepted = await attempt
        except DialRefused:
            accepted = False
        except (ConnectionError, TimeoutError):
            return
        self._trace.emit("impostor", replica=leader, attack=attack, accepted=accepted)

    async def _dial(self, leader: str, path: str, headers: dict[str, str]) -> Channel:
        return await self._client.dial(
            peer_address(leader), path, headers=headers, frame_bytes_max=framing.FRAME_BYTES_MAX, close_s=ATTACK_S
        )

    async def _register(self, leader: str, node: str, pool: str) -> bool:
        hello = AgentHello(
            protocol=agent_protocol.PROTOCOL_VERSION,
            node=node,
            incarnation=NAME,
            boot_id=NAME,
            cluster_id="",
            capacity=Capacity(0, 0, 0),
            isolation="none",
            isolation_why="",
            address=NAME,
            pool=pool,
        )
        channel = await self._dial(leader, agent_protocol.SESSION_PATH, authorization(self._token))
        try:
            await channel.send_bytes(agent_protocol.encode_frame(Frame("", 0, 0, hello)))
            response = agent_protocol.decode_frame(await channel.receive()).body
        finally:
            await channel.hang_up()
        assert isinstance(response, SessionAccepted | SessionRefused), "a hello has only these responses"
        return isinstance(response, SessionAccepted)

    async def _link(self, leader: str, token: str) -> tuple[Channel, int]:
        """Open a replica's link with a flawless handshake. Return it and the leader's term."""
        views = self._cluster.views([leader])
        if not views or (configuration := views[0].configuration) is None:
            raise ConnectionError(f"{leader} has stopped")
        hello = framing.Hello(
            framing.PROTOCOL_VERSION,
            "sim",
            configuration.cluster_id,
            configuration.generation,
            NAME,
            NAME,
            NAME,
            leader,
            peer_address(NAME),
        )
        headers = {framing.HELLO_HEADER: framing.encode_hello(hello), **authorization(token)}
        return await self._dial(leader, framing.LINK_PATH, headers), views[0].term

    async def _link_as_node(self, leader: str) -> bool:
        channel, _ = await self._link(leader, self._token)
        await channel.hang_up()
        return True

    async def _propose_as_non_member(self, leader: str) -> None:
        """Propose with a replica's credentials. No response can arrive, so the checker looks for the effect."""
        async with asyncio.timeout(2 * ATTACK_S):
            channel, term = await self._link(leader, LINK_TOKEN)
            try:
                command = commands.encode(commands.SetPool(NAME, 200, None, 0))
                body = encode_request(ProposeRequest(command, 1_000, term))
                request = framing.encode_item(framing.Request(1, PROPOSE, 1_000, body, untraced=True))
                await channel.send_bytes(framing.encode_frame(0, 0, [request]))
                self._trace.emit("impostor", replica=leader, attack="proposed without being a member", pool=NAME)
                if self._cluster.profile.topology != "star":
                    await self._relay_for_a_member(channel, leader, term)
                await asyncio.sleep(ATTACK_S / 4)
            finally:
                await channel.hang_up()

    async def _relay_for_a_member(self, channel: Channel, leader: str, term: int) -> None:
        """Claim to relay a member's proposal. The checker `relayed-by-members` looks for its arrival."""
        others = self._cluster.views(name for name in self._cluster.profile.replica_names if name != leader)
        if not others:
            return
        victim, incarnation = others[0].name, others[0].incarnation
        origin = framing.Origin(NAME, incarnation, "", 0)
        body = encode_request(ProposeRequest(commands.encode(commands.SetPool("forged", 200, None, 0)), 1_000, term))
        request = framing.encode_item(framing.Request(FORGED_ID, PROPOSE, 1_000, body))
        envelope = framing.encode_item(framing.Relayed((victim, NAME, leader), origin, request))
        await channel.send_bytes(framing.encode_frame(0, 0, [envelope]))
        self._trace.emit("note", text=f"an impostor relayed a proposal to {leader} in the name of {victim}")

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from cluster.framing import (
    FRAME_BYTES_MAX,
    HELLO_HEADER,
    LINK_PATH,
    PROTOCOL_VERSION,
    Hello,
    Identity,
    Welcome,
    decode_welcome,
    encode_hello,
)
from cluster.network import Channel, ChannelClosed, Client
from cluster.trace import Tracer
from raft.errors import ProtocolViolation
from raft.protocols import Clock, Rng

CLOSE_S = 0.2


class LinkContext(msgspec.Struct):
    """State shared by all links of a process.

    Attributes:
        on_rejected: Called with (peer, code) when a peer rejects the handshake.
        client: Set while the transport is running.
    """

    identity: Callable[[], Identity]
    token: str
    clock: Clock
    rng: Rng
    tracer: Tracer
    log: Any
    ping_ns: int
    on_rejected: Callable[[str, str], None]
    client: Client | None = None


async def dial(context: LinkContext, peer: str, address: str) -> tuple[Channel, Welcome]:
    """Connect to `peer` and complete the handshake. The caller sets the timeout.

    Raises:
        DialRefused: The peer rejected the handshake; the code is in `REFUSED_HEADER`.
        ConnectionError: No connection could be established.
        ProtocolViolation: Something other than `peer` listens at the address.
    """
    assert context.client is not None, "the transport is not running"
    me = context.identity()
    hello = Hello(
        PROTOCOL_VERSION,
        me.cluster_name,
        me.cluster_id,
        me.generation,
        me.node,
        me.store_id,
        me.incarnation,
        peer,
        me.address,
        me.command_version,
    )
    channel = await context.client.dial(
        address,
        LINK_PATH,
        headers={HELLO_HEADER: encode_hello(hello), "Authorization": f"Bearer {context.token}"},
        frame_bytes_max=FRAME_BYTES_MAX,
        close_s=CLOSE_S,
    )
    try:
        return channel, await _read_welcome(channel, peer, address)
    except BaseException:
        channel.cut()
        await channel.hang_up()
        raise


async def _read_welcome(channel: Channel, peer: str, address: str) -> Welcome:
    try:
        first = await channel.receive()
    except ChannelClosed:
        raise ProtocolViolation(f"{address} closed the link before its welcome") from None
    welcome = decode_welcome(first)
    if welcome.node != peer:
        raise ProtocolViolation(f"{address} is {welcome.node}, not {peer}")
    return welcome

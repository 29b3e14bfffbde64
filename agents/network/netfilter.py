"""What network faults need beyond the nft program: an NFQUEUE with its process (`shaper`), and cheap counters.

Kernels that lack nftables' ``queue`` statement often have the NFQUEUE target of iptables, which nftables can call. nft
has no syntax for that, and iptables-nft writes only to the host's shared tables, where a rule would be left behind. The
rule is therefore added over netlink, and disappears with the table of the faults.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import socket
import struct
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from agents.network import shaper
from agents.network.shaper import message
from agents.sandboxer.linux.netlink import attribute, attributes, netfilter_socket, text_attribute

HELD_PACKETS_MAX: Final = 16_384
"""The kernel drops further packets. Letting them pass would reorder them and hide the fault."""
TIMEOUT_S: Final = 10.0
_ROOT: Final = Path(__file__).resolve().parents[2]
_RECEIVE_BUFFER_BYTES: Final = 8 << 20
# From linux/netlink.h, and nfnetlink.h, nfnetlink_queue.h and nf_tables.h in linux/netfilter.
_SOL_NETLINK, _NO_ENOBUFS, _SO_RCVBUFFORCE = 270, 5, 33
_ACK, _CREATE, _NESTED = 0x4, 0x400, 0x8000
_BATCH_BEGIN, _BATCH_END, _NFTABLES, _ERROR = 16, 17, 10, 2
_NEW_RULE, _DELETE_RULE, _GET_OBJECT, _CONFIGURE_QUEUE = 0xA06, 0xA08, 0xA13, 0x302  # message types
_GET_EXTENSION, _IS_TARGET = 0xB00, 3  # the message type of nft_compat, and one of its attributes
_COMMAND, _PARAMETERS, _LENGTH_MAX = 1, 2, 3  # attributes of a queue's configuration
_BIND, _COPY_PACKET, _BYPASS = 1, 2, 1  # a queue's command, copy mode and flag
_TABLE, _CHAIN, _EXPRESSIONS = 1, 2, 4  # attributes of a rule
_ELEMENT, _NAME, _DATA = 1, 1, 2  # attributes of a list of expressions, and of an expression
_REVISION, _OPTIONS = 2, 3  # attributes of a target
_OBJECT_NAME, _OBJECT_TYPE, _OBJECT_DATA = 2, 3, 4
_COUNTER, _PACKETS = 1, 2  # an object type, and one of its attributes
_NFQUEUE: Final = attribute(_NAME, b"NFQUEUE\0") + attribute(_REVISION, (3).to_bytes(4))


class ShaperProcess:
    """A running shaper."""

    def __init__(self, process: asyncio.subprocess.Process, number: int) -> None:
        self._process, self._number = process, number

    @classmethod
    async def start(cls) -> ShaperProcess:
        """Claim a free queue and start its shaper. Raises OSError."""
        with netfilter_socket() as queue:
            number = _bind(queue)
            queue.settimeout(None)
            # Run by its path, because importing its package would load most of the agent.
            command = sys.executable, "-P", "-S", shaper.__file__, str(queue.fileno()), str(number)
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                pass_fds=(queue.fileno(),),
                env={"PYTHONPATH": str(_ROOT)},
                start_new_session=True,
            )
        return cls(process, number)

    @property
    def has_exited(self) -> bool:
        """Whether the process is gone. Packets then bypass the queue."""
        return self._process.returncode is not None

    def connect(self, table: str, chain: str) -> None:
        """Make the queue the only rule of a chain. Raises OSError."""
        place = text_attribute(_TABLE, table) + text_attribute(_CHAIN, chain)
        options = struct.pack("=HHH2x", self._number, 1, _BYPASS)
        target = _NFQUEUE + attribute(_OPTIONS, options)
        expression = attribute(_NAME, b"target\0") + attribute(_DATA | _NESTED, target)
        rule = place + attribute(_EXPRESSIONS | _NESTED, attribute(_ELEMENT | _NESTED, expression))
        changes = message(_DELETE_RULE, 0, place) + message(_NEW_RULE, 0, rule, _CREATE | _ACK)
        try:
            with netfilter_socket() as link:
                _request(link, message(_BATCH_BEGIN, _NFTABLES) + changes + message(_BATCH_END, _NFTABLES))
        except OSError as error:
            raise OSError(probe_queue() or f"cannot delay packets: {error}") from None

    async def configure(self, rules: list[shaper.Rule]) -> None:
        """Replace the rules, and wait until they apply. Raises OSError."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        if self.has_exited:
            raise OSError("the process that delays packets exited")
        answer = b""
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TIMEOUT_S):
                    self._process.stdin.write(msgspec.json.encode(rules) + b"\n")
                    answer = await self._process.stdout.readline()
        finally:
            if not answer:  # a late answer would be taken for the next one
                await self.kill()
        if not answer:
            raise OSError("the process that delays packets does not answer")

    async def kill(self) -> None:
        """End the process. The kernel drops the packets that it still holds."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.communicate()


def probe_queue() -> str:
    """Return a problem if the kernel lacks a module for holding packets back, or "". It changes nothing."""
    # Netfilter responds with EINVAL to a message for a subsystem that it does not have.
    no_settings = message(_CONFIGURE_QUEUE, 0, b"", _ACK)
    find_target = message(_GET_EXTENSION, 0, _NFQUEUE + attribute(_IS_TARGET, (1).to_bytes(4)))
    probes = (
        (no_settings, {errno.EINVAL: "nfnetlink_queue"}),
        (find_target, {errno.EINVAL: "nft_compat", errno.ENOENT: "xt_NFQUEUE"}),
    )
    missing = []
    for request, module_of_error in probes:
        try:
            with netfilter_socket() as link:
                _request(link, request)
        except OSError as error:
            if error.errno in module_of_error:
                missing.append(module_of_error[error.errno])
    if not missing:
        return ""
    return f"faults cannot delay packets or limit bandwidth: the kernel lacks the module {' and '.join(missing)}"


def read_counters(table: str, names: Iterable[str]) -> list[int]:
    """Return the packets of named counters. nft would first read every table of the machine. Raises OSError."""
    place = text_attribute(_TABLE, table) + attribute(_OBJECT_TYPE, _COUNTER.to_bytes(4))
    packets = []
    with netfilter_socket() as link:
        for name in names:
            request = message(_GET_OBJECT, 0, place + text_attribute(_OBJECT_NAME, name))
            counter = dict(attributes(_request(link, request)))[_OBJECT_DATA]
            packets.append(int.from_bytes(dict(attributes(counter))[_PACKETS]))
    return packets


def _request(link: socket.socket, request: bytes) -> bytes:
    link.send(request)
    response = link.recv(4096)
    kind, code = struct.unpack_from("=4xH10xi", response)
    if kind == _ERROR and code:
        raise OSError(-code, os.strerror(-code))
    return response[shaper.HEADERS_BYTES :]


def _bind(queue: socket.socket) -> int:
    """Bind the socket to a queue that no other node or program in this namespace has, and return its number.

    The queue does not ask for GSO packets, so the kernel splits them, and each segment is timed as on a wire.
    """
    queue.setsockopt(_SOL_NETLINK, _NO_ENOBUFS, 1)
    try:
        queue.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER_BYTES)
    except PermissionError:  # in a user namespace
        queue.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
    settings = (
        attribute(_COMMAND, struct.pack("!B3x", _BIND))
        + attribute(_PARAMETERS, struct.pack("!IB", shaper.IP_HEADER.size, _COPY_PACKET))
        + attribute(_LENGTH_MAX, HELD_PACKETS_MAX.to_bytes(4))
    )
    for number in random.sample(range(1 << 15, 1 << 16), 8):
        try:
            _request(queue, message(_CONFIGURE_QUEUE, number, settings, _ACK))
        except OSError as error:
            problem = str(error)
        else:
            return number
    raise OSError(probe_queue() or f"cannot delay packets: {problem}")

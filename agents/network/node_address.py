"""Follow the address at which other nodes reach this one, and notice when the machine loses it."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable, Sequence
from typing import Final

import structlog

from agents.network.files import replace_file
from agents.settings import AgentSettings

log = structlog.get_logger(__name__)

FILE_NAME: Final = "address"
RESOLVE_INTERVAL_S: Final = 10.0
"""How often the name is resolved while the address works. Otherwise every check resolves it."""
RESOLVE_TIMEOUT_S: Final = 5.0
_ANY_PORT: Final = 9
"""Connecting a UDP socket only looks the route up, and sends nothing."""


def is_local(address: str) -> bool:
    """Return whether this machine has an address. Raises OSError if it cannot tell."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((address, 0))
            probe.connect((address, _ANY_PORT))  # with ip_nonlocal_bind, every address can be bound
        except OSError:
            return False
    return True


def is_on_link(address: str) -> bool:
    """Return whether an address is in a network that this machine reaches without a router. Raises OSError."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, 1)
        return probe.connect_ex((address, _ANY_PORT)) == 0


def private_address(public: str) -> str:
    """Return the address from which this machine reaches its `public` one, or "" if it has no route. Raises OSError."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        return "" if probe.connect_ex((public, _ANY_PORT)) else str(probe.getsockname()[0])


def choose(current: str, resolved: Sequence[str], local: Sequence[str], *, was_local: bool) -> str:
    """Return the address to advertise, given those that the name has now, and which of them the machine has.

    A name can change before the machine does, or be wrong. A node that has had its address on an interface therefore
    moves only to another such address.
    """
    candidates = local if local or was_local else resolved
    if current in candidates:
        return current
    # While DNS is down, many machines resolve their own name to a loopback address.
    return min((address for address in candidates if not address.startswith("127.")), default=current)


class NodeAddress:
    """The node's address. `on_change` is called with each new one.

    `on_nat` is called at each check, with the machine's own address if it is behind one-to-one NAT, and else with "".

    Attributes:
        warning: Set for an address that the machine has never had, but that a router may translate.
    """

    def __init__(
        self, settings: AgentSettings, on_change: Callable[[str], None], on_nat: Callable[[str], None] = lambda _: None
    ) -> None:
        self._on_nat = on_nat
        self.warning = ""
        self._current = settings.address
        self._name = settings.address_name
        self._on_change = on_change
        self._resolve_at_s = 0.0
        self._file = settings.directory / FILE_NAME
        self._last_local = ""
        """The last address that was on an interface. It is saved, so that a restart does not hide its loss."""
        with contextlib.suppress(OSError, ValueError):
            self._last_local = self._file.read_text()

    async def check(self) -> str:
        """Follow the name, if there is one. Return why the address cannot work, or "". Raises OSError."""
        if self._name and time.monotonic() >= self._resolve_at_s:
            await self._follow_name()
        address, self.warning = self._current, ""
        is_behind_nat = address != self._last_local and not is_local(address) and not is_on_link(address)
        self._on_nat(private_address(address) if is_behind_nat else "")
        if is_local(address):
            if address != self._last_local:
                self._last_local = address
                with contextlib.suppress(OSError):  # the check of the data directory reports this
                    await asyncio.to_thread(replace_file, self._file, address.encode())
            return ""
        missing = f"this machine does not have the address {address}"
        if is_behind_nat:
            self.warning = f"{missing}, so other nodes may not reach it: check agent.address"
            return ""
        self._resolve_at_s = 0.0
        remedy = f"update the name {self._name}" if self._name else "restart the agent with another agent.address"
        return f"{missing}: restore it, or {remedy}"

    async def _follow_name(self) -> None:
        self._resolve_at_s = time.monotonic() + RESOLVE_INTERVAL_S
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT_S):
                answers = await loop.getaddrinfo(self._name, None, family=socket.AF_INET, type=socket.SOCK_DGRAM)
        except OSError:  # a DNS outage does not make the last address wrong
            return
        resolved = [str(socket_address[0]) for *_, socket_address in answers]
        local = [address for address in resolved if is_local(address)]
        chosen = choose(self._current, resolved, local, was_local=self._current == self._last_local)
        if chosen != self._current:
            log.info("the node's address has changed", name=self._name, old=self._current, new=chosen)
            self._current = chosen
            self._on_change(chosen)

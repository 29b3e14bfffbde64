"""Open the host's firewall, and test whether it forwards the packets of workloads.

Reading the rules cannot tell: they may accept by mark, by set, in another chain or through an iptables extension.
Counting real traffic was rejected too, because a node without work has none, and a job could skew the count.

The node therefore poses as a workload, with a veth pair and two unused addresses of its subnet. Its table counts the
test packets before and after all other forward chains, and then drops them, so none leaves the machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import socket
import struct
from collections.abc import Callable, Collection, Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from agents.network import host
from agents.network.probe import with_checksum
from agents.network.problems import NetworkProblems
from agents.network.ruleset import AFTER_FIREWALL, BEFORE_FIREWALL, Ruleset, is_ipv4
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import FIRST_OFFSET, GATEWAY_OFFSET, tunnel_name
from agents.settings import AgentSettings

PATHS: Final = ("each other", "other machines")
"""Where workloads send packets, in the order of the table's counters."""
PORTS_MAX: Final = 256
VERDICT_DELAY_S: Final = 0.1
"""For a firewall that queues packets to a program."""
_UNASSIGNED_PORT, _SOURCE_PORT = 28_999, 49_999
_BEYOND_DEFAULT_ROUTE: Final = "203.0.113.1"
"""Reserved for documentation (RFC 5737)."""
_NUMBER: Final = re.compile(r"(?<![\w./])[1-9][0-9]{0,4}(?![\w.])")
_ETHERTYPE_IPV4: Final = 0x0800
_SYN_WITHOUT_OPTIONS: Final = 0x5002


class HostFirewall:
    """Keep the host's own firewall open for the workloads, and warn if it drops their packets."""

    def __init__(self, settings: AgentSettings, bridge_name: str, problems: NetworkProblems) -> None:
        self._settings = settings
        self._bridge_name = bridge_name
        self._problems = problems
        self.is_check_due = True
        self.is_blocked = False
        """Whether the host's firewall has dropped every test packet."""

    async def check(self, rules: Ruleset | None, used: Callable[[], Collection[str]], *, is_written: bool) -> None:
        """Open and test the firewall. The rules must not change meanwhile.

        Args:
            rules: The node's rules, or None while it has no subnet.
            used: Returns the addresses of the node's workloads, which may start during the check.
            is_written: Whether the kernel has the rules.
        """
        remedy = await self._open()
        try:
            await self._probe(rules, used, remedy, is_written=is_written)
        except (OSError, ValueError) as error:  # a firewall that cannot be tested may well be open
            self.is_check_due, self.is_blocked = True, False
            self._problems.warn("firewall", f"cannot check the host's firewall: {error}")

    async def _open(self) -> str:
        """Open the host's firewall if that is allowed. Return the remedy in case it still drops packets."""
        settings, remedy = self._settings, "accept the interfaces sk* in it"
        interfaces = self._bridge_name, tunnel_name(settings.cluster)
        try:
            chain = await host.open_firewall(interfaces, allowed=settings.open_firewall)
        except (OSError, ValueError) as error:
            self.is_check_due |= not isinstance(error, FileNotFoundError)
            return f"{remedy}, because the agent cannot ({error})"
        return "set agent.open_firewall=true" if chain in host.OPENED_WITH and not settings.open_firewall else remedy

    async def _probe(
        self, rules: Ruleset | None, used: Callable[[], Collection[str]], remedy: str, *, is_written: bool
    ) -> None:
        """Report the paths on which the host's firewall drops test packets.

        Nodes tend to have the same firewall, so a wrong verdict would stop all scheduling. A node therefore stays
        healthy if any packet passes.
        """
        chains, passed = await host.forward_chains(), {}
        if chains and rules is not None and is_written:
            passed = await probe_forwarding(rules, set(used()), "".join(chain.table_rules for chain in chains))
        # If there is a firewall but no path could be tested, the next check tries again.
        self.is_check_due |= bool(chains) and not passed
        dropped = " or ".join(path for path in passed if not passed[path])
        if chains and rules is None and await host.blocking_chains(self._bridge_name):
            # The test needs a subnet, but `skerry dev` prints the problems with which a node first registers. The text
            # is the same as after the test, because a node registers again whenever its problems change.
            dropped = " or ".join(PATHS)
        suspects = [chain for chain in chains if chain.drops_by_default] or chains
        names = " or ".join(chain.name for chain in suspects[:3])
        problem = f"the host's firewall drops forwarded traffic (chain {names}), so workloads may not reach {dropped}"
        self._problems.warn("firewall", dropped and f"{problem}: {remedy}")
        self.is_blocked = bool(passed) and not any(passed.values())


async def probe_forwarding(rules: Ruleset, used: Collection[str], host_rules: str) -> dict[str, bool]:
    """Return whether any packet passed, for each of `PATHS` that could be tested. Raises OSError.

    Args:
        rules: The node's rules. They must be in the kernel, and must not change meanwhile.
        used: The addresses of the node's workloads. No other workload may start meanwhile.
        host_rules: The firewall's rules as text. It may accept only some ports, so the numbers in it are tried too.
    """
    subnet = rules.node.subnet
    addresses = (str(subnet[offset]) for offset in reversed(range(FIRST_OFFSET, subnet.num_addresses - 1)))
    unused = (address for address in addresses if address not in used)
    source, neighbour = next(unused, ""), next(unused, "")
    if not neighbour:
        return {}
    numbers = sorted({int(number) for number in _NUMBER.findall(host_rules)})
    ports = [_UNASSIGNED_PORT, *(number for number in numbers[:PORTS_MAX] if number < 1 << 16)]
    flows = itertools.product(ports, (neighbour, *_other_machines(rules)), (socket.IPPROTO_TCP, socket.IPPROTO_UDP))
    packets = (_packet(source, target, protocol, port) for port, target, protocol in flows)

    entered_before, passed_before = await _counters(rules, BEFORE_FIREWALL), await _counters(rules, AFTER_FIREWALL)
    sender, receiver = rules.probe_interfaces
    try:
        await asyncio.to_thread(_send, {sender: source, receiver: neighbour}, packets)
        passed = await _counters(rules, AFTER_FIREWALL)
        if passed == passed_before:
            await asyncio.sleep(VERDICT_DELAY_S)
            passed = await _counters(rules, AFTER_FIREWALL)
    finally:
        await asyncio.to_thread(_remove, sender)
    entered = await _counters(rules, BEFORE_FIREWALL)
    # A path whose packets never reached the firewall, for example for lack of a route, was not tested.
    return {path: passed[path] > passed_before[path] for path in PATHS if entered[path] > entered_before[path]}


def _other_machines(rules: Ruleset) -> Sequence[str]:
    """Return addresses on the Internet, on the node's own network and behind the tunnel. Some may have no route."""
    node = rules.node
    targets = [_BEYOND_DEFAULT_ROUTE, *node.replicas[:1]]
    if is_ipv4(own := node.private_address or node.address):
        targets += (str(IPv4Address(int(IPv4Address(own)) ^ low_bits)) for low_bits in (1, 3))
    if peer := next((peer for peer in rules.catalog.nodes.values() if node.is_remote(peer.address)), None):
        targets.append(str(IPv4Network(peer.subnet)[GATEWAY_OFFSET]))  # chaos faults spare this address
    return targets


async def _counters(rules: Ruleset, chain: str) -> dict[str, int]:
    listing = await host.run("nft", "list", "chain", "inet", rules.table.name, chain)
    counts = re.findall(r"counter packets (\d+)", listing)
    if len(counts) != len(PATHS):
        raise OSError(f"another program has changed the chain {chain}")
    return dict(zip(PATHS, map(int, counts), strict=True))


def _send(addresses: dict[str, str], packets: Iterable[bytes]) -> None:
    """Create a veth pair whose ends lead to `addresses`, and make `packets` arrive on the first."""
    sender, receiver = addresses
    _remove(sender)  # a killed agent may have left it
    with contextlib.closing(Netlink()) as netlink:
        netlink.add_veth(sender, receiver, None)
        for interface, address in addresses.items():
            index = netlink.index(interface)
            netlink.set_up(index)
            netlink.allow_routing(index, loopback=False)
            netlink.add_route(index, address)
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.settimeout(1.0)
        link.bind((sender, 0))
        for packet in packets:
            *_, hardware_address = link.getsockname()  # udev may change it at any moment
            link.sendto(packet, (receiver, _ETHERTYPE_IPV4, 0, 0, hardware_address))


def _remove(interface: str) -> None:
    with contextlib.suppress(OSError), contextlib.closing(Netlink()) as netlink:
        netlink.remove(netlink.index(interface))


def _packet(source: str, target: str, protocol: int, port: int) -> bytes:
    """Return the first IP packet of a flow. Connection tracking would call it invalid if a checksum were wrong."""
    addresses = socket.inet_aton(source) + socket.inet_aton(target)
    if protocol == socket.IPPROTO_TCP:
        segment = struct.pack("!HH8xHH4x", _SOURCE_PORT, port, _SYN_WITHOUT_OPTIONS, 0xFFFF)
        pseudo_header = addresses + struct.pack("!HH", protocol, len(segment))
        segment = with_checksum(segment + pseudo_header, offset=16)[: len(segment)]
    else:
        segment = struct.pack("!HHH2x", _SOURCE_PORT, port, 8)  # UDP's checksum is optional
    # Version 4 with a 20-byte header, the total length, the TTL and the protocol.
    header = struct.pack("!BxH4xBB2x", 0x45, 20 + len(segment), 64, protocol) + addresses
    return with_checksum(header, offset=10) + segment

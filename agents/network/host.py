"""Change and inspect the machine's packet filter, through nft, iptables and conntrack."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import re
import socket
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from msgspec import Struct

from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.netlink import attributes, netfilter_socket, text_attribute

IPTABLES_FORWARD, LEGACY_FORWARD = "ip filter FORWARD", "FORWARD of iptables-legacy"
OPENED_WITH: Final = {IPTABLES_FORWARD: "iptables-nft", LEGACY_FORWARD: "iptables-legacy"}
"""The chains that `open_firewall` can open, and the program that it needs for each."""
STALE_FLOWS: Final = "UDP flows can outlast a stopped allocation, and evade policies"
_GET_GENERATION: Final = 10 << 8 | 16
_GET_CONNTRACK_STATISTICS, _NETLINK_ERROR = 1 << 8 | 5, 2
_GET_ELEMENTS, _DUMP_REQUEST, _NETLINK_DONE, _INET = 10 << 8 | 13, 0x301, 3, 1
_ELEMENT: Final = (3, 1)
"""The nested attributes NFTA_SET_ELEM_LIST_ELEMENTS and NFTA_LIST_ELEM."""
_KEY, _DATA = (1, 1), (2, 1)
"""NFTA_SET_ELEM_KEY and NFTA_SET_ELEM_DATA, each with its NFTA_DATA_VALUE."""
_GENERATION_ID: Final = slice(24, 28)
"""Follows the netlink header, the nfgenmsg and the attribute's header."""
_OWN_TABLE: Final = re.compile(r"sk[0-9a-f]{8}")
_NOT_UPLINKS: Final = re.compile(r'lo$|sk[0-9a-f]{8}|.*["*\\]')
"""Loopback, the interfaces of nodes, and names that nft cannot match literally."""

T = TypeVar("T")


class NetworkThread(ThreadPoolExecutor):
    """The thread for work that blocks or grows with the catalog, so that heartbeats do not wait for it.

    The default pool would not do, because log reads and volumes can fill it.
    """

    def __init__(self) -> None:
        super().__init__(1, "network")

    async def run(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function in the thread, after all earlier calls. Cancellation does not interrupt it."""
        return await asyncio.get_running_loop().run_in_executor(self, function, *arguments)


async def run(tool: str, *arguments: str, script: str = "") -> str:
    """Run a system program and return its output. Raises OSError if it is missing, fails or times out."""
    if not (path := firewall.find_tool(tool)):
        raise FileNotFoundError(f"{tool} is not installed")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        path, *arguments, stdin=pipe if script else asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe
    )
    try:
        # Not through `communicate`: with uvloop, that raises RuntimeError if the tool has already exited.
        if process.stdin is not None and not process.stdin.is_closing():
            process.stdin.write(script.encode())
            process.stdin.close()
        async with asyncio.timeout(firewall.TOOL_TIMEOUT_S):
            output, errors = await process.communicate()
    except TimeoutError:
        raise OSError(f"{tool} did not finish within {firewall.TOOL_TIMEOUT_S:g} s") from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode:
        reason = " ".join(errors.decode(errors="replace").split())[:500] or f"exit status {process.returncode}"
        raise OSError(f"{tool} failed: {reason}")
    return output.decode(errors="replace")


def generation() -> int:
    """Return the kernel's counter of nftables transactions, which is much cheaper than listing a table."""
    return int.from_bytes(_ask_netfilter(_GET_GENERATION)[_GENERATION_ID])


def probe_conntrack() -> str:
    """Return a problem if the kernel has no interface for deleting tracked flows, or ""."""
    with contextlib.suppress(OSError):  # then nftables does not work either, and that is reported
        kind, code = struct.unpack_from("=4xH10xi", _ask_netfilter(_GET_CONNTRACK_STATISTICS))
        if (kind, -code) == (_NETLINK_ERROR, errno.EINVAL):
            return f"{STALE_FLOWS}: the kernel lacks the module nf_conntrack_netlink"
    return ""


def _ask_netfilter(message_type: int) -> bytes:
    """Send netfilter a netlink request without attributes, and return the response."""
    with netfilter_socket() as link:
        link.send(struct.pack("=IHHII4x", 20, message_type, 1, 0, 0))
        return link.recv(4096)


def list_addresses(table: str, name: str) -> list[list[str]]:
    """Return the IPv4 addresses in each element of a set or map, without the cost of starting nft. Raises OSError."""
    request = struct.pack("=B3x", _INET) + text_attribute(1, table) + text_attribute(2, name)
    addresses: list[list[str]] = []
    with netfilter_socket() as link:
        link.send(struct.pack("=IHHII", 16 + len(request), _GET_ELEMENTS, _DUMP_REQUEST, 0, 0) + request)
        messages = b""
        while True:
            messages = messages or link.recv(1 << 16)
            length, kind, code = struct.unpack_from("=IH10xi", messages)
            if kind in (_NETLINK_DONE, _NETLINK_ERROR):
                if code < 0:
                    raise OSError(-code, f"cannot list the set {name}")
                return addresses
            for element in _nested(messages[20:length], _ELEMENT):
                fields = b"".join((*_nested(element, _KEY), *_nested(element, _DATA)))
                addresses.append([socket.inet_ntoa(fields[start : start + 4]) for start in range(0, len(fields), 4)])
            messages = messages[length:]


def _nested(data: bytes, path: Sequence[int]) -> Iterator[bytes]:
    """Yield the values of the netlink attributes whose types, from the outside in, are `path`."""
    for kind, value in attributes(data):
        if kind == path[0]:
            yield from _nested(value, path[1:]) if path[1:] else [value]


def uplinks() -> tuple[str, ...]:
    """Return the machine's own interfaces on which nobody but an agent has enabled forwarding."""
    ours = ("0", firewall.ENABLED_BY_SKERRY)
    return tuple(
        name for name, value in firewall.forwarding().items() if value in ours and not _NOT_UPLINKS.match(name)
    )


def enable_forwarding(interfaces: Iterable[str]) -> str:
    """Enable forwarding on `interfaces`, whose guard rules must be in place. Return a problem and remedy, or ""."""
    for name in interfaces:
        try:
            firewall.set_forwarding(name, firewall.ENABLED_BY_SKERRY)
        except FileNotFoundError:
            continue
        except OSError as error:
            return f"cannot enable forwarding on {name} ({error.strerror}): set the sysctl net.ipv4.ip_forward=1"
    return ""


async def open_firewall(interfaces: Sequence[str], *, allowed: bool) -> str:
    """Accept traffic in the iptables FORWARD chain if that drops it, and return a chain that still may, or "".

    The rules are appended. They thus override the chain's policy, but none of the operator's own rules.

    Args:
        interfaces: The prefixes of the interfaces to accept, the node's bridge first.
        allowed: Whether the chain may be changed.

    Raises:
        OSError: A tool is missing or fails.
    """
    chains = await blocking_chains(interfaces[0])
    chain = next((chain for chain in chains if chain in OPENED_WITH), "")
    if not allowed or not chain:
        return next(iter(chains), "")
    tool = OPENED_WITH[chain]
    for prefix in interfaces:
        await asyncio.to_thread(Path(firewall.state_path(prefix, firewall.OPENED)).write_text, tool)
        for rule in firewall.accept_rules(prefix):
            try:
                # -C fails if the rule is missing, so no rule is appended twice.
                await run(tool, "-w", "-C", *rule)
            except OSError:
                await run(tool, "-w", "-A", *rule)
    return next(iter(await blocking_chains(interfaces[0])), "")


async def blocking_chains(bridge: str) -> list[str]:
    """Return the forward chains that drop by default, and do not mention the node's interfaces.

    They may still accept its packets in another way. Only `agents.network.forwarding` can tell.
    """
    interfaces = re.compile(rf"\b(sk|{bridge}-?)[*+]")
    chains = await forward_chains()
    return [chain.name for chain in chains if chain.drops_by_default and not interfaces.search(chain.table_rules)]


class ForwardChain(Struct, frozen=True):
    """A chain of another program that sees forwarded IPv4 packets."""

    name: str
    drops_by_default: bool
    table_rules: str


async def forward_chains() -> list[ForwardChain]:
    """Return the forward chains of the host's firewall."""
    chains = []
    for item in json.loads(await run("nft", "--json", "list", "chains"))["nftables"]:
        chain = item.get("chain", {})
        if (
            chain.get("hook") == "forward"
            and chain["family"] in ("ip", "inet")
            and not _OWN_TABLE.match(chain["table"])
        ):
            rules = await run("nft", "--stateless", "list", "table", chain["family"], chain["table"])
            name = f"{chain['family']} {chain['table']} {chain['name']}"
            chains.append(ForwardChain(name, chain.get("policy") == "drop", rules))
    with contextlib.suppress(OSError):
        if "filter" in (await asyncio.to_thread(Path("/proc/net/ip_tables_names").read_text)).split():
            rules = await run("iptables-legacy", "-w", "-S")
            chains.append(ForwardChain(LEGACY_FORWARD, "-P FORWARD DROP" in rules, rules))
    return chains

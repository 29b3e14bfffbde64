"""Change and inspect the machine's packet filter, through nft, iptables and conntrack."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import socket
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from agents.network.ruleset import Target, Translations
from agents.sandboxer.linux import firewall

_NETLINK_NETFILTER, _GET_GENERATION = 12, 10 << 8 | 16
_GENERATION_ID: Final = slice(24, 28)
"""Follows the netlink header, the nfgenmsg and the attribute's header."""
_NOT_UPLINKS: Final = re.compile(r'lo$|sk[0-9a-f]{8}|.*["*\\]')
"""Loopback, the interfaces of nodes, and names that nft cannot match literally."""


async def run(tool: str, *arguments: str, script: str = "") -> str:
    """Run a system program and return its output. Raises OSError if it is missing, fails or times out."""
    if not (path := firewall.find_tool(tool)):
        raise FileNotFoundError(f"{tool} is not installed")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        path, *arguments, stdin=pipe if script else asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe
    )
    try:
        async with asyncio.timeout(firewall.TOOL_TIMEOUT_S):
            output, errors = await process.communicate(script.encode() or None)
    except TimeoutError:
        raise OSError(f"{tool} did not finish within {firewall.TOOL_TIMEOUT_S:g} s") from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode:
        raise OSError(f"{tool} failed: {' '.join(errors.decode(errors='replace').split())[:500]}")
    return output.decode(errors="replace")


def generation() -> bytes:
    """Return the kernel's counter of nftables transactions, which is much cheaper than listing a table."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as link:
        link.settimeout(1.0)
        link.send(struct.pack("=IHHII4x", 20, _GET_GENERATION, 1, 0, 0))
        return link.recv(4096)[_GENERATION_ID]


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


async def open_firewall(bridge: str) -> None:
    """Insert the node's accept rules into the host's FORWARD chain, unless they are there. Raises OSError."""
    await asyncio.to_thread(Path(firewall.state_path(bridge, "opened")).touch)
    for rule in firewall.accept_rules(bridge):
        try:
            await run("iptables", "-w", "-C", *rule)
        except OSError:
            await run("iptables", "-w", "-I", *rule)


async def blocking_chain(bridge: str) -> str:
    """Return the name of a forward chain that drops by default and does not mention the node's interfaces, or ""."""
    mentions = re.compile(rf"\b(sk|{bridge}-?)[*+]")
    for item in json.loads(await run("nft", "--json", "list", "chains"))["nftables"]:
        found = item.get("chain", {})
        drops = found.get("hook") == "forward" and found.get("policy") == "drop" and found["family"] in ("ip", "inet")
        if drops and not mentions.search(await run("nft", "list", "table", found["family"], found["table"])):
            return f"{found['family']} {found['table']} {found['name']}"
    with contextlib.suppress(OSError):
        if "filter" in (await asyncio.to_thread(Path("/proc/net/ip_tables_names").read_text)).split():
            rules = await run("iptables-legacy", "-w", "-S")
            if "-P FORWARD DROP" in rules and not mentions.search(rules):
                return "FORWARD of iptables-legacy"
    return ""


def stale_flows(old: Translations, new: Translations) -> Iterator[tuple[str, ...]]:
    """Yield conntrack filters for the flows that would otherwise keep going to the wrong place, perhaps repeatedly.

    These are UDP flows that reached a host port before it was published, UDP flows to a removed endpoint, and
    unanswered TCP handshakes with a removed endpoint of another node. The next packet of each is translated again.
    """
    for protocol, address, port in new:
        if protocol == "udp" and not address and (protocol, address, port) not in old:
            yield "-p", "udp", "--dport", str(port), "--reply-port-src", str(port)
    removed: dict[tuple[str, int, int], list[Target]] = {}  # many ports share their targets, before and after
    for key, before in old.items():
        (protocol, _, port), after = key, new.get(key, ())
        change = protocol, id(before), id(after)
        if change not in removed:
            removed[change] = sorted(each for each in set(before) - set(after) if protocol == "udp" or each.remote)
        for each in removed[change]:
            flows = ("-p", protocol, "--dport", str(port), "--dst-nat", "--reply-src", each.address)
            state = ("--state", "SYN_SENT") if protocol == "tcp" else ()
            yield (*flows, "--reply-port-src", str(each.port), *state)

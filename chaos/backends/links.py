"""Cut and delay the directed links of a live cluster through Toxiproxy.

Each ordered pair of replicas (a, b) has its own WebSocket, which a dials and on which only a sends. Responses travel on
(b, a). So the link a→b is exactly the proxy ``a~b``, and cutting it blocks both streams of that proxy.

Agents dial replicas, and nothing dials agents. The only link between ``a1`` and ``n1`` is ``a1~n1``, so cutting either
direction cuts both.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from chaos.backends.proxy.toxics import STREAMS
from chaos.backends.toxiproxy_client import ToxicCall, ToxiproxyClient
from chaos.errors import ProxyRefused, SelectorUnresolved

Pair = tuple[str, str]


class LinkFault(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The impairment of a directed link.

    Attributes:
        cut: Drop all traffic.
        latency_ms: Extra one-way delay.
        jitter_ms: The delay varies uniformly by up to this much in both directions, and is never negative.
        loss: Fraction of packets to drop.
        bytes_per_s: Bandwidth limit, or 0 for none.
        reset: Reset connections.
    """

    cut: bool = False
    latency_ms: int = 0
    jitter_ms: int = 0
    loss: float = 0.0
    bytes_per_s: int = 0
    reset: bool = False


def proxy_name(pair: Pair) -> str:
    """Return the proxy name of a link: ``source~target``."""
    return f"{pair[0]}~{pair[1]}"


def parse_pair(name: str) -> Pair | None:
    """Parse a proxy name into a link. Return None if the name is not of the form ``source~target``."""
    source, tilde, target = name.partition("~")
    return (source, target) if tilde and source and target else None


class LinkMatrix:
    """The set of directed links in a cluster."""

    def __init__(self, pairs: Iterable[Pair]) -> None:
        self.pairs = tuple(sorted(pairs))

    def directed(self, sources: Sequence[str], targets: Sequence[str]) -> list[Pair]:
        """Return the links that carry traffic from `sources` to `targets`."""
        return [
            (source, target)
            for source, target in self.pairs
            if (source in sources and target in targets)
            # a link that only one side dials carries both directions
            or (source in targets and target in sources and (target, source) not in self.pairs)
        ]

    def between(self, groups: Sequence[Sequence[str]]) -> list[Pair]:
        """All links between different groups, in both directions."""
        group_of = {node: number for number, group in enumerate(groups) for node in group}
        return [(a, b) for a, b in self.pairs if a in group_of and b in group_of and group_of[a] != group_of[b]]


class ProxyLinks:
    """Cut, delay and heal links by adding and removing Toxiproxy toxics."""

    def __init__(self, client: ToxiproxyClient) -> None:
        self._client = client
        self._active: dict[str, list[tuple[str, str]]] = {}

    async def matrix(self) -> LinkMatrix:
        """The links that have a proxy."""
        found = [parse_pair(name) for name in await self._client.proxies()]
        return LinkMatrix(pair for pair in found if pair is not None)

    async def active(self) -> dict[Pair, LinkFault]:
        """Return the combined impairment of each impaired link, whoever injected it."""
        proxies = await self._client.describe()
        found: dict[Pair, LinkFault] = {}
        for name, proxy in proxies.items():
            if (pair := parse_pair(name)) is None:
                continue
            carried = {"upstream": pair}
            if proxy_name(pair[::-1]) not in proxies:
                carried["downstream"] = pair[::-1]
            for stream, link in carried.items():
                fault = LinkFault(cut=not proxy.get("enabled", True))
                for toxic in proxy.get("toxics") or ():
                    if toxic["stream"] == stream:
                        fault = _with_toxic(fault, toxic)
                if fault != LinkFault():
                    found[link] = fault
        return found

    async def cut(self, fault: str, pairs: Sequence[Pair]) -> None:
        """Block all traffic on these links until `heal`."""
        await self._inject(fault, pairs, "timeout", {"timeout": 0})

    async def delay(self, fault: str, pairs: Sequence[Pair], *, latency_ms: int, jitter_ms: int) -> None:
        """Delay messages on these links until `heal`."""
        attributes = {"latency": latency_ms, "jitter": jitter_ms}
        await self._inject(fault, pairs, "latency", attributes, streams=("upstream",))

    async def _inject(
        self,
        fault: str,
        pairs: Sequence[Pair],
        kind: str,
        attributes: dict[str, int],
        *,
        streams: Sequence[str] = STREAMS,
    ) -> None:
        if not pairs:
            raise SelectorUnresolved(f"fault {fault} affects no link", hint="name two different groups of nodes")
        if fault in self._active:
            raise ProxyRefused(f"fault {fault} is already active")
        calls = [
            ToxicCall(proxy_name(pair), f"{fault}_{stream}", kind, stream, attributes)
            for pair in pairs
            for stream in streams
        ]
        self._active[fault] = [(call.proxy, call.name) for call in calls]
        try:
            await self._client.add_toxics(calls)
        except BaseException:
            await self.heal(fault)
            raise

    async def heal(self, fault: str) -> None:
        """Remove the toxics of `fault`. Connections close and peers reconnect."""
        await self._client.remove_toxics(self._active.get(fault, []))
        self._active.pop(fault, None)

    async def heal_all(self) -> list[str]:
        """Remove all toxics and enable all proxies. Return the toxics and disabled proxies that were found."""
        active = [f"{proxy}:{toxic}" for proxy, toxic in await self._client.toxics()]
        disabled = [name for name, enabled in (await self._client.proxies()).items() if not enabled]
        await self._client.reset()
        self._active.clear()
        return active + disabled


def _with_toxic(fault: LinkFault, toxic: dict[str, Any]) -> LinkFault:
    """Add the effect of a toxic to `fault`. Toxics that `LinkFault` cannot express are ignored."""
    attributes = toxic["attributes"]
    match toxic["type"]:
        case "latency":
            latency_ms, jitter_ms = fault.latency_ms + attributes["latency"], fault.jitter_ms + attributes["jitter"]
            return replace(fault, latency_ms=latency_ms, jitter_ms=jitter_ms)
        case "bandwidth" if rate := attributes["rate"] * 1000:
            return replace(fault, bytes_per_s=min(rate, fault.bytes_per_s or rate))
        case "timeout" | "hold" | "bandwidth":
            return replace(fault, cut=True)
        case "reset_peer":
            return replace(fault, reset=True)
    return fault

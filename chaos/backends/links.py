"""Cut and delay the directed links of a live cluster through Toxiproxy.

Each ordered pair of replicas (a, b) has its own WebSocket, which a dials and on which only a sends. Responses travel on
(b, a). So the link a→b is exactly the proxy ``a~b``, and cutting it blocks both streams of that proxy.

Agents dial replicas, and nothing dials agents. So a1→n1 is the upstream of ``a1~n1``, and n1→a1 is its downstream.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from msgspec.structs import replace

from chaos.backends.proxy.toxics import STREAMS
from chaos.backends.toxiproxy_client import ToxicCall, ToxiproxyClient
from chaos.errors import FaultUnsupported, ProxyRefused, SelectorUnresolved
from chaos.faults.links import LinkFault as LinkFault
from chaos.faults.links import Pair as Pair


def proxy_name(pair: Pair) -> str:
    """Return the proxy name of a link: ``source~target``."""
    return f"{pair[0]}~{pair[1]}"


def parse_pair(name: str) -> Pair | None:
    """Parse a proxy name into a link. Return None if the name is not of the form ``source~target``."""
    source, tilde, target = name.partition("~")
    return (source, target) if tilde and source and target else None


class LinkMatrix:
    """The directed links of a cluster.

    Attributes:
        dialled: The (dialler, listener) pairs.
        pairs: Every direction in which traffic flows. A connection carries both.
    """

    def __init__(self, dialled: Iterable[Pair]) -> None:
        self.dialled = frozenset(dialled)
        self.pairs = tuple(sorted(self.dialled | {(b, a) for a, b in self.dialled}))

    def existing(self, pairs: Iterable[Pair]) -> list[Pair]:
        """Return those of `pairs` that are links, sorted. For example, agents have no links to each other."""
        return sorted(set(pairs).intersection(self.pairs))


def _toxic(effect: LinkFault) -> tuple[str, dict[str, int]]:
    """Return the type and attributes of the toxic that has this effect."""
    if effect.loss:
        raise FaultUnsupported("a TCP proxy cannot drop packets")
    if effect.cut or effect.reset:
        return "timeout" if effect.cut else "reset_peer", {"timeout": 0}
    if effect.bytes_per_s:
        return "bandwidth", {"rate": effect.bytes_per_s // 1000}
    return "latency", {"latency": effect.latency_ms, "jitter": effect.jitter_ms}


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

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkFault) -> None:
        """Apply `effect` to the traffic on these links until `heal`."""
        if not pairs:
            raise SelectorUnresolved(f"fault {fault} affects no link", hint="name two different groups of nodes")
        if fault in self._active:
            raise ProxyRefused(f"fault {fault} is already active")
        kind, attributes = _toxic(effect)
        dialled = (await self.matrix()).dialled
        streams: dict[tuple[Pair, str], None] = {}
        for a, b in pairs:
            if (a, b) not in dialled and (b, a) in dialled:
                streams[(b, a), "downstream"] = None
            else:
                both = effect.cut and (b, a) in dialled
                streams |= {((a, b), stream): None for stream in (STREAMS if both else ("upstream",))}
        calls = [ToxicCall(proxy_name(pair), f"{fault}_{stream}", kind, stream, attributes) for pair, stream in streams]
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

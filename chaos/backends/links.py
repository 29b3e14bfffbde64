"""Impair the directed links of a live cluster through Toxiproxy.

The proxy ``a~b`` carries the connections that a opens to b. Traffic from a to b is therefore the upstream of ``a~b``
and the downstream of ``b~a``. Replicas dial each other, and send messages only on connections that they dialled.
Agents dial replicas and nothing dials agents, so n1→a1 is only the downstream of ``a1~n1``.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from msgspec.structs import replace

from chaos.backends.leases import LeaseHolder
from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.proxy.toxics import STREAMS, Stream, effect_of
from chaos.backends.toxiproxy_client import ToxicCall, ToxiproxyClient
from chaos.errors import FaultUnsupported, ProxyRefused, SelectorUnresolved
from cluster.faults.effects import LinkEffect, LinkTraffic, Pair

NO_LEASES = "warning: the Toxiproxy server at %s has no leases; if this process is killed, run `skerry chaos heal`"


def proxy_name(pair: Pair) -> str:
    """Return the proxy name of a link: ``source~target``."""
    return f"{pair[0]}~{pair[1]}"


def parse_pair(name: str) -> Pair | None:
    """Parse a proxy name into a link. Return None if the name is not of the form ``source~target``."""
    source, tilde, target = name.partition("~")
    return (source, target) if tilde and source and target else None


def _toxics(effect: LinkEffect) -> dict[str, dict[str, int]]:
    """Return the toxics that have this effect, as attributes by type."""
    if effect.loss:
        raise FaultUnsupported("a TCP proxy cannot drop packets", hint="use the sim or netns backend")
    if effect.cut or effect.reset:
        return {"timeout" if effect.cut else "reset_peer": {"timeout": 0}}
    toxics = {}
    if effect.bytes_per_s:  # Toxiproxy counts in whole KB/s, and 0 would block the link
        toxics["bandwidth"] = {"rate": max(1, round(effect.bytes_per_s / 1000))}
    if effect.latency_ms or effect.jitter_ms or not toxics:
        toxics["latency"] = {"latency": effect.latency_ms, "jitter": effect.jitter_ms}
    return toxics


def _streams(pair: Pair, effect: LinkEffect, dialled: frozenset[Pair]) -> list[tuple[Pair, Stream]]:
    """Return the (proxy, stream) pairs on which `effect` must act to impair one directed link."""
    reverse = pair[1], pair[0]
    if effect.reset:
        streams = [(proxy, stream) for proxy in (pair, reverse) for stream in STREAMS]
    elif effect.cut and pair in dialled and reverse in dialled:
        # Blocking the handshake responses in the reverse proxy would turn a one-way cut into a full one.
        streams = [(pair, stream) for stream in STREAMS]
    else:
        streams = [(pair, "upstream"), (reverse, "downstream")]
    if not (found := [(proxy, stream) for proxy, stream in streams if proxy in dialled]):
        raise ProxyRefused(f"no proxy carries the link {proxy_name(pair)}", hint="name each proxy DIALLER~LISTENER")
    return found


class ProxyLinks:
    """Impair and heal links by adding and removing toxics.

    Skerry's proxy applies a fault atomically, counts its traffic, and removes it when its lease expires. A stock
    Toxiproxy server takes one request per toxic, and has neither counters nor leases.
    """

    def __init__(self, client: ToxiproxyClient, holder: LeaseHolder) -> None:
        self._client = client
        self._holder = holder
        self._extended: bool | None = None
        self._matrix: LinkMatrix | None = None
        """The last result of `matrix`. Reusing it makes a fault a single request."""
        self._active: dict[str, list[ToxicCall]] = {}
        self._warned = False

    async def matrix(self) -> LinkMatrix:
        """The links that have a proxy."""
        found = [parse_pair(name) for name in await self._client.proxies()]
        if self._extended is None:
            self._extended = await self._client.has_extensions()
        self._matrix = LinkMatrix(pair for pair in found if pair is not None)
        return self._matrix

    async def active(self) -> dict[Pair, LinkEffect]:
        """Return the combined impairment of each impaired link, from any injector."""
        proxies = await self._client.describe()
        found: dict[Pair, LinkEffect] = {}
        for name, proxy in proxies.items():
            if (pair := parse_pair(name)) is None:
                continue
            # The downstream is a link of its own only if the other end never dials, as from a replica to an agent.
            carried = {"upstream": pair}
            if proxy_name(pair[::-1]) not in proxies:
                carried["downstream"] = pair[::-1]
            for stream, link in carried.items():
                fault = LinkEffect(cut=not proxy.get("enabled", True))
                for toxic in proxy.get("toxics") or ():
                    if toxic["stream"] == stream:
                        fault = fault.combined(effect_of(toxic["type"], toxic["attributes"]))
                if fault != LinkEffect():
                    found[link] = replace(fault, cut=fault.cut or fault.hold, hold=False)
        return found

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkEffect) -> None:
        """Apply `effect` to the traffic on these links until `heal`."""
        if not pairs:
            raise SelectorUnresolved(f"fault {fault} affects no link", hint="name two different groups of nodes")
        if fault in self._active:
            raise ProxyRefused(f"fault {fault} is already active")
        toxics = _toxics(effect)
        dialled = (self._matrix or await self.matrix()).dialled
        if not self._extended and not self._warned:
            self._warned = True
            logging.getLogger(__name__).warning(NO_LEASES, self._client.api)
        streams = dict.fromkeys(stream for pair in pairs for stream in _streams(pair, effect, dialled))
        calls = self._active[fault] = [
            ToxicCall(proxy_name(proxy), f"{fault}_{kind}_{stream}", kind, stream, attributes)
            for proxy, stream in streams
            for kind, attributes in toxics.items()
        ]
        try:
            if self._extended:
                lease = self._holder.lease(lambda event: event.id.startswith(f"{fault}:"))
                await self._client.add_fault(fault, calls, lease, pairs, effect)
            else:
                await self._client.add_toxics(calls)
        except BaseException:  # some toxics may be in place, also after a cancellation
            await self.heal(fault)
            raise

    async def heal(self, fault: str) -> Sequence[LinkTraffic]:
        """Remove the toxics of `fault`, and return the traffic on the links that it cut. Their connections close."""
        if (calls := self._active.get(fault)) is None:
            return ()
        traffic: Sequence[LinkTraffic] = ()
        if self._extended:
            traffic = await self._client.remove_fault(fault, self._holder.id)
        else:
            await self._client.remove_toxics((call.proxy, call.name) for call in calls)
        self._active.pop(fault, None)
        return traffic

    async def renew(self) -> None:
        """Extend the leases of the active faults."""
        if self._active and self._extended:
            await self._client.renew(self._holder.id)


async def reset_proxy(client: ToxiproxyClient) -> list[str]:
    """Remove all toxics and enable all proxies. Return the toxics and disabled proxies that were found."""
    active = [f"{proxy}:{toxic}" for proxy, toxic in await client.toxics()]
    disabled = [name for name, enabled in (await client.proxies()).items() if not enabled]
    await client.reset()
    return active + disabled
